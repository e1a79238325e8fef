use crate::common::format::{clean, word};
use crate::common::{Cell, CliError, Clock, Out, table};
use crate::rollout::Restarter;
use holdfast_api::template_versions::{TemplateVersionInfo, TemplateVersionState};
use holdfast_api::templates::TemplateConfig;
use holdfast_client::Client;
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(crate) async fn list(client: &Client, name: &str, out: &Out) -> Result<(), CliError> {
    let history = client.template_versions(name).await?;
    let clock = Clock::read(client, out).await.unwrap_or_default();
    let row = |stored: &TemplateVersionInfo| {
        let trial = history.trial.as_ref().filter(|trial| trial.version == stored.version);
        let state =
            if stored.version == history.current { "current".to_owned() } else { word(&stored.state) };
        let code = TemplateConfig::of_shown(&stored.spawn_config).code;
        vec![
            Cell::Right("VERSION", stored.version.to_string()),
            Cell::Left("STATE", state),
            Cell::Maybe("NOTE", if stored.unproven { "has not worked yet" } else { "" }.to_owned()),
            Cell::Maybe("STORED", stored.stored_at_ms.map_or_default(|at_ms| clock.time(at_ms))),
            Cell::Maybe("CODE", code.map_or_default(|id| id.to_string())),
            Cell::Maybe(
                "BACKEND",
                trial.map_or(&stored.backend, |trial| &trial.backend).clone().unwrap_or_default(),
            ),
            Cell::Maybe("CAUSE", stored.cause.clone().unwrap_or_default()),
        ]
    };
    let mut text = table(history.versions.iter().map(row));
    if !out.json && !history.pinned_keys.is_empty() {
        text += &format!("\n{}", Restarter::new(client, name, 0, out).pinned_report().await);
    }
    out.result(&history, &text)
}

pub(crate) async fn diff(
    client: &Client,
    name: &str,
    from: Option<u64>,
    to: Option<u64>,
    out: &Out,
) -> Result<(), CliError> {
    let history = client.template_versions(name).await?;
    let to = to.unwrap_or(history.current);
    let released = history.versions.iter().filter(|stored| stored.state == TemplateVersionState::Released);
    let from = from.or(released.map(|stored| stored.version).find(|version| *version < to));
    let Some((old, new)) = from.and_then(|from| history.get(from)).zip(history.get(to)) else {
        let message = format!("{name} has no two such versions; see `holdfast templates history {name}`");
        return Err(CliError::Failed(message));
    };
    let changes = changes("", Some(&old.spawn_config), Some(&new.spawn_config));
    let mut text = format!("--- {name}@{}\n+++ {name}@{to}", old.version);
    text.extend(changes.iter().map(|line| format!("\n{}", clean(line))));
    out.result(&json!({ "from": old.version, "to": to, "changes": changes }), &text)
}

/// Returns a `-` line with the old value and a `+` line with the new one for each field that differs.
fn changes(path: &str, old: Option<&Value>, new: Option<&Value>) -> Vec<String> {
    if let (Some(Value::Object(old)), Some(Value::Object(new))) = (old, new) {
        let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        let below = |name: &String| changes(&format!("{path}.{name}"), old.get(name), new.get(name));
        return names.into_iter().flat_map(below).collect();
    }
    let line = |(sign, value): (char, Option<&Value>)| Some(format!("{sign} {}: {}", path.get(1..)?, value?));
    if old == new { Vec::new() } else { [('-', old), ('+', new)].into_iter().filter_map(line).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fields_that_differ_are_shown() {
        let old = json!({"executable": {"image": "a:1", "mount": true}, "pool": "p"});
        let new = json!({"executable": {"image": "a:2", "mount": true}, "ttl_ms": 6000});
        assert_eq!(
            changes("", Some(&old), Some(&new)).join("\n"),
            "- executable.image: \"a:1\"\n+ executable.image: \"a:2\"\n- pool: \"p\"\n+ ttl_ms: 6000"
        );
    }
}
