use crate::backends::{BackendRecord, DroneRecord};
use crate::entry::Context;
use crate::starts::Need;
use crate::templates::STRIKES_PER_FAILURE;

/// Returns how much a backend's failure counts against its template version: 0 if its drone reports a
/// problem, 1 if placement knows of one (such as low disk or memory), and else [`STRIKES_PER_FAILURE`].
pub(super) fn strikes_for(cx: &Context, backend: &BackendRecord, drone: &DroneRecord) -> u32 {
    let scheduling = drone.scheduling();
    let condition = &scheduling.condition;
    let (Some(start), None) = (backend.start.clone(), &condition.problem) else { return 0 };
    let need = Need {
        namespace: backend.key.namespace.clone(),
        start,
        files: None,
        is_trial: true,
        changes_version: false,
        needs_isolation: false,
        code_store: backend.code.and(condition.code_store()).map(str::to_owned),
    };
    let is_suspect = need.rank(backend.drone.id, drone, cx.now_ms).is_some_and(|rank| rank.is_suspect());
    if is_suspect { 1 } else { STRIKES_PER_FAILURE }
}
