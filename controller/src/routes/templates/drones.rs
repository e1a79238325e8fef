//! Checks whether the connected drones can run a template that is about to be stored.

use crate::app::App;
use crate::drones::launch_needs::LaunchNeeds;
use crate::error::Failure;
use crate::health::drone_state::mount_bases_differ;
use crate::http::responses::scan;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{DroneReads, DroneRecord};
use holdfast_state::templates::Template;

/// A drone counts as connected for this long after its last heartbeat, which outlasts a change of leader.
const HEARD_MS_MAX: u64 = 60_000;

pub const NO_DRONE_FOR_CODE: &str = "no connected drone with its cluster, pool, labels and runtime mounts code \
    and has a --files-store for it";

/// Returns the connected drones that match the template's cluster, pool, labels and runtime.
pub async fn matching(app: &App, template: &Template) -> Result<Vec<DroneRecord>, Failure> {
    let ReadPoint { view, now_ms, .. } = app.store.local();
    let since_ms = now_ms.saturating_sub(HEARD_MS_MAX);
    let template = template.clone();
    scan(move || {
        let mut drones = Vec::new();
        let kind = template.launch.kind();
        view.each_recent_drone(since_ms, |_, drone| {
            let is_of_pool = drone.cluster == template.cluster && drone.pool == template.pool;
            let suits = drone.offer.has(&template.labels) && drone.offer.may_run(kind);
            if is_of_pool && suits && drone.heard_at_ms() >= since_ms {
                drones.push(drone);
            }
        })?;
        Ok(drones)
    })
    .await
}

/// Returns why none of `drones` could run the template, even when idle.
pub fn never_fits(template: &Template, drones: &[DroneRecord]) -> Option<&'static str> {
    let bytes = template.launch.memory_bytes();
    let is_too_small = |drone: &DroneRecord| {
        let condition = &drone.scheduling().condition;
        condition.limits_memory && condition.memory_bytes.is_some_and(|capacity| capacity < bytes)
    };
    if drones.is_empty() {
        return Some("no connected drone has its cluster, pool and labels, and the runtime that it needs");
    }
    let too_small =
        drones.iter().all(is_too_small).then_some("its memory limit exceeds the --max-memory of every drone");
    too_small.or_else(|| lacks_store(template, drones)).or_else(|| lacks_isolation(template, drones))
}

/// Returns a warning if there are drones, but none supports the template's `mount` and options.
pub fn lacks_support(template: &Template, drones: &[DroneRecord]) -> Option<String> {
    let needs = LaunchNeeds::of(&template.launch);
    let lacks: Option<Vec<_>> = drones.iter().map(|drone| needs.lack(drone)).collect();
    lacks?.iter().max().map(ToString::to_string)
}

/// Returns a warning if the template has `egress` and none of `drones` can enforce it.
pub fn lacks_isolation(template: &Template, drones: &[DroneRecord]) -> Option<&'static str> {
    (template.launch.needs_isolation() && !drones.iter().any(DroneRecord::isolates_backends)).then_some(
        "it has `egress`, and no drone with its cluster, pool and labels runs with --isolate-backends",
    )
}

/// Returns a warning if the template has `files` and there are drones, but none has a suitable store.
pub fn lacks_store(template: &Template, drones: &[DroneRecord]) -> Option<&'static str> {
    let needed = template.launch.options().files.as_ref()?.needed_format();
    let stores = drones.iter().filter_map(|drone| drone.scheduling().condition.files.as_ref());
    match stores.map(|files| files.format).max() {
        None if drones.is_empty() => None,
        None => Some("it has `files`, and no drone with its cluster, pool and labels has a --files-store"),
        Some(newest) => (newest < needed).then_some(
            "its `files` have limits, `exclude` or `\"save\": \"always\"`, and no drone with its cluster, pool and labels reads \
             format 2 of saves; upgrade the drones",
        ),
    }
}

/// Returns a warning if the template has a `mount` and `drones` do not share one mount base.
pub fn mount_warning(template: &Template, drones: &[DroneRecord]) -> Option<String> {
    (template.launch.has_mount() && mount_bases_differ(drones.iter())).then(|| {
        "the drones of its pool are not known to share one --mount-base, so a key's `mount` may be empty or stale after it \
         moves; `holdfast cluster status` names them"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::drone::MOUNT_BASE_LABEL;
    use holdfast_state::backends::Launch;
    use serde_json::json;

    #[test]
    fn a_mount_needs_a_base_and_the_same_on_all_drones_that_have_one() {
        let said = |mount: bool, bases: [Option<&str>; 2]| {
            let drones = bases.map(|base| {
                let mut drone = test_records::drone();
                drone.offer.labels.extend(base.map(|base| (MOUNT_BASE_LABEL.to_owned(), base.to_owned())));
                drone
            });
            let launch = Launch::from_json(json!({"mount": mount}).to_string());
            let template = Template { launch, ..Template::default() };
            lacks_support(&template, &drones)
                .or_else(|| mount_warning(&template, &drones))
                .unwrap_or_default()
        };
        assert_eq!(said(true, [Some("1"), Some("1")]), "");
        assert_eq!(said(false, [None, None]), "");
        assert_eq!(said(true, [Some("1"), None]), "");
        assert!(said(true, [None, None]).contains("no suitable drone has a --mount-base"));
        assert!(said(true, [Some("1"), Some("2")]).contains("not known to share"));
    }
}
