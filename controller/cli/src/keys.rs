//! `holdfast keys`.

use crate::args::{KeyArgs, KeysCommand};
use crate::error::CliError;
use crate::format::{clean, duration, key, started_from, time, time_left, yes_no};
use crate::output::{Column, Out, fields};
use crate::{kept, listing};
use futures::StreamExt;
use holdfast_client::api::http::KeyInfo;
use holdfast_client::api::templates::{KeepKey, RevokeKeyTokens, StartedFrom};
use holdfast_client::api::watch::KeyEvent;
use holdfast_client::{Client, KeyFilter, KeyWatch};
use serde_json::json;
use std::pin::pin;

const COLUMNS: [Column; 10] = [
    Column::Maybe("NAMESPACE"),
    Column::Left("NAME"),
    Column::Maybe("TAG"),
    Column::Left("BACKEND"),
    Column::Left("DRONE"),
    Column::Right("TOKEN"),
    Column::Left("RENEWS"),
    Column::Right("EXPIRES IN"),
    Column::Maybe("TTL"),
    Column::Maybe("TEMPLATE"),
];

pub(crate) async fn run(client: &Client, command: KeysCommand, out: &Out) -> Result<(), CliError> {
    match command {
        KeysCommand::List { namespace, prefix, limit } => {
            let filter = KeyFilter { namespace, prefix, page_rows: listing::page_rows(limit.rows) };
            let keys = listing::collect(client.keys_with_templates(filter), limit.rows, out).await?;
            listing::print(&keys, out, "no keys held", &COLUMNS, |key| row(&key.base, &key.more))
        }
        KeysCommand::Watch { namespace, prefix, from, renewals } => {
            watch(client, KeyWatch { namespace, prefix, from, renewals }, out).await
        }
        KeysCommand::Show(KeyArgs { name, namespace }) => {
            let info = client.key_with_template(&name, &namespace).await?;
            out.result(&info, &shown(&info.base, &info.more))
        }
        KeysCommand::PreventRenewal(KeyArgs { name, namespace }) => {
            client.prevent_renewal(&name, &namespace).await?;
            done(
                out,
                &name,
                &namespace,
                "will no longer be renewed; its backend is terminated when the lease runs out",
            )
        }
        KeysCommand::AllowRenewal(KeyArgs { name, namespace }) => {
            client.allow_renewal(&name, &namespace).await?;
            done(out, &name, &namespace, "may be renewed")
        }
        KeysCommand::Revoke(KeyArgs { name, namespace }) => {
            client.revoke_key(&name, &namespace).await?;
            done(out, &name, &namespace, "is free")
        }
        KeysCommand::RevokeTokens { key: KeyArgs { name, namespace }, user } => {
            let whose =
                user.as_deref().map_or_else(|| "all users".to_owned(), |user| format!("the user {user:?}"));
            let text = format!(
                "revoked the key URLs and connection tokens of {whose} for {}",
                key(&namespace, &name)
            );
            let request = RevokeKeyTokens { name, namespace, user };
            client.revoke_key_tokens(&request).await?;
            out.result(&request, &text)
        }
        KeysCommand::Keep { key: KeyArgs { name, namespace }, template, tag } => {
            let text =
                format!("{} is kept: it starts from {template} whenever it is free", key(&namespace, &name));
            let request = KeepKey { name, namespace, tag, template };
            client.keep_key(&request).await?;
            out.result(&request, &text)
        }
        KeysCommand::Unkeep(KeyArgs { name, namespace }) => {
            let was_kept = client.unkeep_key(&name, &namespace).await?;
            let text =
                if was_kept { "is no longer kept; its backend is left running" } else { "was not kept" };
            done(out, &name, &namespace, text)
        }
        KeysCommand::Kept { template, limit } => {
            let keys = client.kept_keys(template, listing::page_rows(limit.rows));
            let keys = listing::collect(keys, limit.rows, out).await?;
            listing::print(&keys, out, "no kept keys", &kept::COLUMNS, kept::row)
        }
    }
}

fn done(out: &Out, name: &str, namespace: &str, what: &str) -> Result<(), CliError> {
    out.result(&json!({ "name": name, "namespace": namespace }), &format!("{} {what}", key(namespace, name)))
}

fn row(info: &KeyInfo, from: &StartedFrom) -> Vec<String> {
    vec![
        info.namespace.clone(),
        info.name.clone(),
        info.tag.clone(),
        holder(info),
        info.drone.clone(),
        info.token.to_string(),
        yes_no(info.allow_renew),
        time_left(info.expires_in_ms),
        info.ttl_ms.map(duration).unwrap_or_default(),
        started_from(from),
    ]
}

/// The backend's id, or what the program calls itself.
fn holder(info: &KeyInfo) -> String {
    info.holder.clone().unwrap_or_else(|| info.backend.clone())
}

async fn watch(client: &Client, what: KeyWatch, out: &Out) -> Result<(), CliError> {
    let mut events = pin!(client.watch_keys(what));
    let mut last = None;
    while let Some(event) = events.next().await {
        let event = event.inspect_err(|_| {
            if let Some(last) = last {
                out.note(&format!("to continue after the last event shown: --from {last}"));
            }
        })?;
        if out.json {
            out.json_line(&event)?
        } else {
            out.text(&line(&event))?
        }
        last = event.id.or(last);
    }
    Ok(())
}

fn line(event: &KeyEvent) -> String {
    let holder = event.backend.as_ref().or(event.holder.as_ref());
    let by = holder.map_or_else(String::new, |holder| format!(" by {}", clean(holder)));
    let until = event.expires_at.map_or_else(String::new, |at| format!(" until {}", time(at)));
    let (key, kind) = (key(&event.namespace, &event.name), event.kind.as_str());
    format!("{}  {kind:8}  {key}{by}{until}  token {}", time(event.time), event.token)
}

fn shown(info: &KeyInfo, from: &StartedFrom) -> String {
    let held_ms = info.expires_at.saturating_add_signed(-info.expires_in_ms).saturating_sub(info.acquired_at);
    fields(&[
        ("name", info.name.clone()),
        ("namespace", info.namespace.clone()),
        ("tag", info.tag.clone()),
        ("backend", info.backend.clone()),
        ("template", started_from(from)),
        ("program", info.holder.clone().unwrap_or_default()),
        ("drone", info.drone.clone()),
        ("fencing token", info.token.to_string()),
        ("renews", yes_no(info.allow_renew)),
        ("acquired", format!("{} ({} ago)", time(info.acquired_at), duration(held_ms))),
        (
            "expires",
            match info.expires_in_ms {
                1.. => format!("in {}", time_left(info.expires_in_ms)),
                _ => time_left(info.expires_in_ms),
            },
        ),
        ("ttl", info.ttl_ms.map(duration).unwrap_or_default()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_key_is_shown_with_its_times() {
        let from = StartedFrom::default();
        let mut info = KeyInfo {
            name: "room".into(),
            namespace: String::new(),
            tag: "t".into(),
            backend: "ba-1".into(),
            drone: "dr-a".into(),
            holder: None,
            token: 7,
            allow_renew: false,
            acquired_at: 1_000,
            expires_at: 61_000,
            expires_in_ms: 42_000,
            ttl_ms: None,
        };
        assert_eq!(
            shown(&info, &from),
            "name           room\ntag            t\nbackend        ba-1\ndrone          dr-a\nfencing token  7\n\
             renews         no\nacquired       1970-01-01T00:00:01Z (18s ago)\nexpires        in 42s"
        );
        info.expires_in_ms = -1;
        assert!(shown(&info, &from).ends_with("expired"));
        info.ttl_ms = Some(600_000);
        assert!(shown(&info, &from).ends_with("expired\nttl            10m"));
        assert_eq!(
            crate::output::table(&COLUMNS, &[row(&info, &from)]),
            "NAME  TAG  BACKEND  DRONE  TOKEN  RENEWS  EXPIRES IN  TTL\n\
             room  t    ba-1     dr-a       7  no         expired  10m"
        );
    }
}
