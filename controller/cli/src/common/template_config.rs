//! The fields of a template's configuration that the command line acts on. Controllers send it as raw JSON.

use serde_json::Value;

/// Whether a template serves a namespace. A backend outside its namespaces is left running, since it could not start again.
pub(crate) fn serves(config: &Value, namespace: &str) -> bool {
    config["namespaces"].as_array().is_none_or(|only| only.iter().any(|it| it == namespace))
}

/// Whether a version's keys have data that outlasts their backends, which it may have migrated.
pub(crate) fn has_own_data(config: &Value) -> bool {
    [&config["files"], &config["executable"]["mount"]].into_iter().any(|it| !it.is_null() && *it != false)
}

/// The sum of the grace period and the ready timeout in milliseconds, as far as the template sets them.
pub(crate) fn restart_ms(config: &Value) -> u64 {
    ["grace_seconds", "ready_timeout_seconds"]
        .iter()
        .map(|name| config[name].as_u64().unwrap_or(0) * 1000)
        .sum()
}

pub(crate) fn has_ready_check(config: &Value) -> bool {
    !config["ready"].is_null()
}

pub(crate) fn cluster(config: &Value) -> &str {
    config["cluster"].as_str().unwrap_or_default()
}

pub(crate) fn key_domain(config: &Value) -> &str {
    config["key_domain"].as_str().unwrap_or_default()
}
