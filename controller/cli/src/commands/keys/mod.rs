pub(crate) mod args;
mod env;
pub(crate) mod exec;
pub(crate) mod kept;
mod known;
mod renewal;
mod restart;
mod stop;
mod terminal;
mod url;
mod wake;

use crate::commands::backends::logs;
use crate::commands::files;
use crate::common::format::{clean, duration, key, outcome, started_from, time_left, yes_no};
use crate::common::{Cell, CliError, Clock, KeyArgs, Out, fields, listing, table};
use args::KeysCommand;
use futures::StreamExt;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{BackendInfo, KeyInfo, KeyStatus};
use holdfast_api::lock::EndedHolder;
use holdfast_api::templates::{KeepKey, RevokeKeyTokens, TemplateConfig};
use holdfast_api::watch::{KeyEvent, KeyPosition};
use holdfast_client::{Client, KeyFilter, KeyWatch};
use serde_json::json;
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long a watch caches the clock offsets, which change if there is an outage during the watch.
const CLOCK_VALID: Duration = Duration::from_secs(1);
/// How long `keys show` waits for details from the drone, which may be unresponsive.
const DRONE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(client: &Client, command: KeysCommand, out: &Out) -> Result<(), CliError> {
    match command {
        KeysCommand::List { all, namespace, prefix, limit } => {
            let filter = KeyFilter { namespace, prefix, page_rows: listing::page_rows(limit.rows) };
            if all {
                let keys = listing::collect(client.list_all_keys(filter), limit.rows, out).await?;
                return listing::print(&keys, out, "no keys", known::row);
            }
            let keys = listing::collect(client.list_keys(filter), limit.rows, out).await?;
            listing::print(&keys, out, "no keys held", row)
        }
        KeysCommand::Watch { namespace, prefix, from, renewals } => {
            watch(client, KeyWatch { namespace, prefix, from, renewals }, out).await
        }
        KeysCommand::Show(key) => show(client, &key, out).await.map(drop),
        KeysCommand::Logs { key, tail, since_ms: Some(ms), .. } => {
            logs::since(client, &key, ms, tail, out).await
        }
        KeysCommand::Logs { key, tail, follow, .. } => logs::of_key(client, &key, tail, follow, out).await,
        KeysCommand::Exec(args) => exec::run(client, args, out).await.map(drop),
        KeysCommand::Env(args) => env::run(client, args, out).await,
        KeysCommand::Delete { key, yes } => known::delete(client, &key, yes, out).await,
        KeysCommand::PreventRenewal(of) => done(out, &of, &renewal::prevent(client, &of).await?),
        KeysCommand::AllowRenewal(of) => {
            client.allow_renewal(&of.name, &of.namespace).await?;
            done(
                out,
                &of,
                "may be started and renewed; a holder whose renewal was already refused still ends",
            )
        }
        KeysCommand::Restart(args) => restart::run(client, args, out).await,
        KeysCommand::Stop(of) => stop::run(client, &of, out).await,
        KeysCommand::Revoke(of) => {
            client.revoke_key(&of.name, &of.namespace).await?;
            done(out, &of, "is free")
        }
        KeysCommand::Url(args) => url::run(client, args, out).await,
        KeysCommand::RevokeTokens { key: of, user, .. } => {
            let whose =
                user.as_deref().map_or_else(|| "all users".to_owned(), |user| format!("the user {user:?}"));
            let text = format!(
                "revoked the key URLs and connection tokens of {whose} for {of}, and proxies close their connections\n\
                 A token with the role connect revokes only those that it has issued."
            );
            let mut request = RevokeKeyTokens::new(of.name).with_namespace(of.namespace);
            request.user = user;
            client.revoke_tokens_of_key(&request).await?;
            out.result(&request, &text)
        }
        KeysCommand::Keep { key: of, template, tag } => {
            let text = format!("{of} is kept: it starts from {template} whenever it is free");
            let request = KeepKey { name: of.name, namespace: of.namespace, tag, template };
            client.keep_key(&request).await?;
            if client
                .template(&request.template)
                .await
                .is_ok_and(|it| TemplateConfig::of_shown(&it.spawn_config).spawn.ready.is_none())
            {
                out.note(
                    r#"a backend that serves no HTTP is terminated, unless its template has "ready": "none""#,
                );
            }
            out.result(&request, &text)
        }
        KeysCommand::Unkeep(of) => {
            let was_kept = client.unkeep_key(&of.name, &of.namespace).await?;
            let text = if was_kept {
                "is no longer kept; a backend that it has is left running"
            } else {
                "was not kept"
            };
            done(out, &of, text)
        }
        KeysCommand::Wake(args) => wake::run(client, args, out).await,
        KeysCommand::Alarm(args) => wake::show(client, &args, out).await,
        KeysCommand::Kept { template, limit } => {
            let keys = client.list_kept_keys(template, listing::page_rows(limit.rows));
            let keys = listing::collect(keys, limit.rows, out).await?;
            listing::print(&keys, out, "no kept keys", kept::row)
        }
    }
}

/// Shows a key. For a free key it exits with 1, and with `--json` prints nothing; scripts rely on both.
pub(crate) async fn show(
    client: &Client,
    KeyArgs { name, namespace }: &KeyArgs,
    out: &Out,
) -> Result<ExitCode, CliError> {
    let held = match client.get_key(name, namespace).await {
        Ok(info) if out.json => return out.json(&info).map(|()| ExitCode::SUCCESS),
        Err(error) if out.json || error.kind() != Some(ApiErrorKind::NotFound) => return Err(error.into()),
        held => held,
    };
    // Ignore errors when fetching details, so that the key's holder is shown regardless.
    let (status, lock) =
        tokio::join!(client.key_status(name, namespace), client.lock_holders(name, namespace));
    let status = status.ok();
    let lock = lock.unwrap_or_default();
    let clock = Clock::read(client, out).await.unwrap_or_default();
    let mut lines = match &held {
        Ok(info) => holder_fields(info, &clock),
        Err(_) => vec![("name", name.clone()), ("namespace", namespace.clone())],
    };
    lines.extend(status.iter().flat_map(status_fields));
    lines.extend((lock.waiters > 0).then(|| ("waiters", lock.waiters.to_string())));
    if let Ok(info) = &held
        && info.holder.is_none()
    {
        let (probe, slow_files) = tokio::join!(
            tokio::time::timeout(DRONE_TIMEOUT, client.last_probe(&info.backend)),
            tokio::time::timeout(DRONE_TIMEOUT, client.slow_files(&info.backend)),
        );
        for (label, response) in [("last probe", probe), ("slow files", slow_files)] {
            if let Ok(Ok(Some(text))) = response {
                lines.push((label, text));
            }
        }
    }
    if let Ok(info) = client.files(name, namespace).await {
        lines.extend(files::text::state_fields("files", &info, &clock));
    }
    out.text(&fields(&lines))?;
    if !lock.ended.is_empty() {
        out.text(&format!("\n{}", table(lock.ended.iter().map(|ended| ended_row(ended, &clock)))))?;
    }
    if let Some(status) = status.as_ref().filter(|status| !status.backends.is_empty()) {
        let rows = status.backends.iter().map(|backend| backend_row(backend, &clock));
        out.text(&format!("\n{}", table(rows)))?;
    }
    match held {
        Ok(_) => Ok(ExitCode::SUCCESS),
        // Exit with 1 but print no error, since the status above already explains why the key is free.
        Err(_) if status.is_some() => Ok(ExitCode::FAILURE),
        Err(error) => Err(error.into()),
    }
}

fn status_fields(status: &KeyStatus) -> [(&'static str, String); 5] {
    let alarm = status.alarm.as_ref().map(|alarm| {
        let state = match (alarm.due, alarm.awaits_save) {
            (true, _) => ", due",
            (_, true) => ", waiting for a save",
            _ => "",
        };
        format!("{} with {}{state}", alarm.at, alarm.template)
    });
    [
        ("state", status.reason.as_deref().unwrap_or("running").to_owned()),
        ("version", status.pinned.as_ref().map_or_default(|pin| pin.describe())),
        ("kept with", status.kept.clone().unwrap_or_default()),
        ("alarm", alarm.unwrap_or_default()),
        ("crashes", if status.crashes == 0 { String::new() } else { format!("{} in a row", status.crashes) }),
    ]
}

fn ended_row(ended: &EndedHolder, clock: &Clock) -> Vec<Cell> {
    vec![
        Cell::Left("HOLDER", ended.holder.clone()),
        Cell::Right("TOKEN", ended.token.to_string()),
        Cell::Left("FROM", clock.time(ended.acquired_at)),
        Cell::Left("UNTIL", clock.time(ended.ended_at)),
        Cell::Left("END", ended.description.clone()),
    ]
}

fn backend_row(backend: &BackendInfo, clock: &Clock) -> Vec<Cell> {
    vec![
        Cell::Left("BACKEND", backend.id.clone()),
        Cell::Left("DRONE", backend.drone.clone()),
        Cell::Maybe("TEMPLATE", started_from(backend.template.as_deref(), backend.template_version)),
        Cell::Left("SINCE", clock.time(backend.status_at)),
        Cell::Left("STATUS", outcome(backend)),
    ]
}

fn done(out: &Out, of: &KeyArgs, what: &str) -> Result<(), CliError> {
    out.result(&json!({ "name": of.name, "namespace": of.namespace }), &format!("{of} {what}"))
}

fn row(info: &KeyInfo) -> Vec<Cell> {
    vec![
        Cell::Maybe("NAMESPACE", info.namespace.clone()),
        Cell::Left("NAME", info.name.clone()),
        Cell::Maybe("TAG", info.tag.clone()),
        Cell::Left("BACKEND", info.holder.as_ref().unwrap_or(&info.backend).clone()),
        Cell::Left("DRONE", info.drone.clone()),
        Cell::Right("TOKEN", info.token.to_string()),
        Cell::Left("RENEWS", yes_no(info.allow_renew)),
        Cell::Right("EXPIRES IN", time_left(info.expires_in_ms)),
        Cell::Maybe("TTL", info.ttl_ms.map_or_default(duration)),
        Cell::Maybe("TEMPLATE", started_from(info.template.as_deref(), info.template_version)),
    ]
}

async fn watch(client: &Client, mut what: KeyWatch, out: &Out) -> Result<(), CliError> {
    // Fix the start position before watching, so that a retry before the first event skips no events.
    if what.from.is_none() {
        let any_key = KeyFilter { namespace: what.namespace.clone(), prefix: None, page_rows: Some(1) };
        what.from = client.list_keys_page(&any_key, None).await?.index.map(KeyPosition::end_of);
        if let Some(from) = what.from {
            out.note(&format!("watching from {from}"));
        }
    }
    let mut events = pin!(client.watch_keys(what));
    let mut last = None;
    let mut clock = Clock::default();
    let mut clock_read = None::<Instant>;
    while let Some(event) = events.next().await {
        let event = event.inspect_err(|_| {
            if let Some(last) = last {
                out.note(&format!("to continue after the last event shown: --from {last}"));
            }
        })?;
        if out.json {
            out.json_line(&event)?
        } else {
            if clock_read.is_none_or(|at| at.elapsed() > CLOCK_VALID) {
                clock = Clock::read(client, out).await.unwrap_or(clock);
                clock_read = Some(Instant::now());
            }
            out.text(&line(&event, &clock))?
        }
        last = event.id.or(last);
    }
    Ok(())
}

fn line(event: &KeyEvent, clock: &Clock) -> String {
    let holder = event.backend.as_ref().or(event.holder.as_ref());
    let by = holder.map_or_default(|holder| format!(" by {}", clean(holder)));
    let until = event.expires_at.map_or_default(|at| format!(" until {}", clock.time(at)));
    let key = key(&event.namespace, &event.name);
    let kind = event.kind.as_str();
    format!("{}  {kind:8}  {key}{by}{until}  token {}", clock.time(event.time), event.token)
}

fn holder_fields(info: &KeyInfo, clock: &Clock) -> Vec<(&'static str, String)> {
    let now_ms = info.expires_at.saturating_add_signed(-info.expires_in_ms);
    let held_ms = clock.0.time_of_day(now_ms).saturating_sub(clock.0.time_of_day(info.acquired_at));
    vec![
        ("name", info.name.clone()),
        ("namespace", info.namespace.clone()),
        ("tag", info.tag.clone()),
        ("backend", info.backend.clone()),
        ("template", started_from(info.template.as_deref(), info.template_version)),
        ("program", info.holder.clone().unwrap_or_default()),
        ("drone", info.drone.clone()),
        ("fencing token", info.token.to_string()),
        (
            "renews",
            if info.stopping { "no, it was told to stop".to_owned() } else { yes_no(info.allow_renew) },
        ),
        ("acquired", format!("{} ({} ago)", clock.time(info.acquired_at), duration(held_ms))),
        (
            "expires",
            match info.expires_in_ms {
                1.. => format!("in {}", time_left(info.expires_in_ms)),
                _ => time_left(info.expires_in_ms),
            },
        ),
        ("ttl", info.ttl_ms.map_or_default(duration)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(info: &KeyInfo) -> String {
        fields(&holder_fields(info, &Clock::default()))
    }

    #[test]
    fn a_held_key_is_shown_with_its_times() {
        let mut info = KeyInfo {
            name: "room".into(),
            namespace: String::new(),
            tag: "t".into(),
            backend: "ba-1".into(),
            drone: "dr-a".into(),
            holder: None,
            token: 7,
            allow_renew: false,
            managed: false,
            stopping: false,
            acquired_at: 1_000,
            expires_at: 61_000,
            expires_in_ms: 42_000,
            ttl_ms: None,
            template: None,
            template_version: None,
            alarm: None,
        };
        assert_eq!(
            shown(&info),
            "name           room\ntag            t\nbackend        ba-1\ndrone          dr-a\nfencing token  7\n\
             renews         no\nacquired       1970-01-01T00:00:01Z (18s ago)\nexpires        in 42s"
        );
        info.expires_in_ms = -1;
        assert!(shown(&info).ends_with("expired"));
        info.ttl_ms = Some(600_000);
        assert!(shown(&info).ends_with("expired\nttl            10m"));
        assert_eq!(
            table([row(&info)]),
            "NAME  TAG  BACKEND  DRONE  TOKEN  RENEWS  EXPIRES IN  TTL\n\
             room  t    ba-1     dr-a       7  no         expired  10m"
        );
    }
}
