//! How kept keys are shown.

use crate::common::format::{clean, duration, started_from};
use crate::common::output::Column;
use holdfast_api::templates::KeptKeyInfo;

pub(crate) const COLUMNS: [Column; 11] = [
    Column::Maybe("NAMESPACE"),
    Column::Left("NAME"),
    Column::Maybe("TAG"),
    Column::Left("TEMPLATE"),
    Column::Maybe("KEPT BY"),
    Column::Maybe("BACKEND"),
    Column::Maybe("RUNS"),
    Column::Maybe("DRONE"),
    Column::Maybe("LAST BACKEND"),
    Column::Maybe("CRASHES"),
    Column::Left("STATE"),
];

pub(crate) fn row(kept: &KeptKeyInfo) -> Vec<String> {
    let holder = kept.backend.as_ref().map(|of| {
        (of.id.clone(), started_from(of.from.template.as_deref(), of.from.template_version), of.drone.clone())
    });
    let (backend, runs, drone) = holder.unwrap_or_default();
    let (key, template) = (kept.key.clone(), kept.template.clone().unwrap_or_default());
    let last = kept.last_backend.clone().unwrap_or_default();
    let crashes = if kept.crashes == 0 { String::new() } else { kept.crashes.to_string() };
    let by = if kept.by_alarm { "alarm" } else { "" }.to_owned();
    vec![key.namespace, key.name, key.tag, template, by, backend, runs, drone, last, crashes, state(kept)]
}

/// Completes "the key is".
pub(crate) fn state(kept: &KeptKeyInfo) -> String {
    if let Some(reason) = kept.reason.as_deref().filter(|_| !kept.suspended) {
        return clean(reason);
    }
    // Controllers of version 0.3 give no reason.
    match (&kept.backend, kept.starts_in_ms) {
        _ if kept.suspended => "suspended".to_owned(),
        (Some(backend), _) if backend.ending => "terminating".to_owned(),
        (Some(backend), _) if backend.from.template != kept.template => "held by another backend".to_owned(),
        (Some(backend), _) => backend.status.to_string(),
        (None, _) if kept.held => "held by a program".to_owned(),
        (None, Some(ms @ 1..)) => format!("backing off for {}", duration(ms)),
        (None, _) => "waiting for a drone".to_owned(),
    }
}
