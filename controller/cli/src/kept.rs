//! How kept keys are shown.

use crate::format::{duration, started_from};
use crate::output::Column;
use holdfast_client::api::templates::KeptKeyInfo;

pub(crate) const COLUMNS: [Column; 9] = [
    Column::Maybe("NAMESPACE"),
    Column::Left("NAME"),
    Column::Maybe("TAG"),
    Column::Left("TEMPLATE"),
    Column::Left("STATE"),
    Column::Maybe("BACKEND"),
    Column::Maybe("RUNS"),
    Column::Maybe("DRONE"),
    Column::Maybe("LAST BACKEND"),
];

pub(crate) fn row(kept: &KeptKeyInfo) -> Vec<String> {
    let holder = kept.backend.as_ref().map(|of| (of.id.clone(), started_from(&of.from), of.drone.clone()));
    let (backend, runs, drone) = holder.unwrap_or_default();
    let (key, template) = (kept.key.clone(), kept.template.clone().unwrap_or_default());
    let last = kept.last_backend.clone().unwrap_or_default();
    vec![key.namespace, key.name, key.tag, template, state(kept), backend, runs, drone, last]
}

/// Completes "the key is".
pub(crate) fn state(kept: &KeptKeyInfo) -> String {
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
