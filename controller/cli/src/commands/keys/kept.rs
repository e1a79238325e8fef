use crate::common::Cell;
use crate::common::format::{clean, started_from};
use holdfast_api::templates::KeptKeyInfo;

pub(crate) fn row(kept: &KeptKeyInfo) -> Vec<Cell> {
    let holder = kept.backend.as_ref().map(|of| {
        (of.id.clone(), started_from(of.from.template.as_deref(), of.from.template_version), of.drone.clone())
    });
    let (backend, runs, drone) = holder.unwrap_or_default();
    vec![
        Cell::Maybe("NAMESPACE", kept.key.namespace.clone()),
        Cell::Left("NAME", kept.key.name.clone()),
        Cell::Maybe("TAG", kept.key.tag.clone()),
        Cell::Left("TEMPLATE", kept.template.clone().unwrap_or_default()),
        Cell::Maybe("KEPT BY", if kept.by_alarm { "alarm" } else { "" }.to_owned()),
        Cell::Maybe("BACKEND", backend),
        Cell::Maybe("RUNS", runs),
        Cell::Maybe("DRONE", drone),
        Cell::Maybe("LAST BACKEND", kept.last_backend.clone().unwrap_or_default()),
        Cell::Maybe("CRASHES", if kept.crashes == 0 { String::new() } else { kept.crashes.to_string() }),
        Cell::Left("STATE", state(kept)),
    ]
}

/// Describes the state of a key that the cluster keeps running, as a phrase that follows "the key is".
pub(crate) fn state(kept: &KeptKeyInfo) -> String {
    match (&kept.reason, &kept.backend) {
        _ if kept.suspended => "suspended".to_owned(),
        (Some(reason), _) => clean(reason),
        // `reason` says why a key is not running, so from here on a ready backend or a program holds the key.
        (None, Some(backend)) if backend.from.template != kept.template => {
            "held by another backend".to_owned()
        }
        (None, Some(backend)) => backend.status.to_string(),
        (None, None) => "held by a program".to_owned(),
    }
}
