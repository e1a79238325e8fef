//! Records a backend's end and handles the release of its key. Implements the keys' [`Platform`] trait.

use crate::alarms::finish_alarm;
use crate::backends::{
    BackendReads, BackendRecord, DroneReads, Presence, SUPPLIED_ID_KEEP_MS, backend_changed, delete_action,
    index_terminated, put_backend, put_drone, queue_terminate,
};
use crate::deploys::{judge_first_start, judge_trial, judge_unproven};
use crate::entry::{Context, PlatformState, SPAWN_SUB};
use crate::files::count_code_backend;
use crate::kept::{KeptReads, schedule_restart};
use crate::starts::record_start_success;
use holdfast_keys::{BackendLease, KeyRecord, Platform};
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_tables::{StateError, Table, count_down, ensure, row_keys};
use holdfast_types::{BackendState, BackendStatus, KeyConfig, KeyName, TerminationKind, TerminationReason};

impl Platform for PlatformState {
    fn reserved_by(cx: &Context, key: &KeyConfig) -> Result<Option<String>, StateError> {
        let keep = cx.view().key_rules(key.as_name())?.keep;
        Ok(keep.map(|keep| format!("template {}", keep.template)))
    }

    fn backend_lease(cx: &Context, id: &str) -> Result<Option<BackendLease>, StateError> {
        Ok(cx.view().backend(id)?.map(|backend| BackendLease {
            renewed_by: (backend.drone.presence != Presence::Leaving).then_some(backend.drone.id),
            own_ttl_ms: backend.ttl_ms,
            key: backend.key,
        }))
    }

    fn key_freed(cx: &mut Context, name: KeyName, key: &KeyRecord) -> Result<(), StateError> {
        prepare_next_start(cx, name, key, None)?;
        key.backend_id().map_or(Ok(()), |id| mark_lost(cx, id, name.name, key))
    }
}

/// Records a freed key's last backend, ends its finished alarm, and schedules any automatic restart.
/// `ended` is that backend, if a report of its termination freed the key.
pub(super) fn prepare_next_start(
    cx: &mut Context,
    name: KeyName,
    key: &KeyRecord,
    ended: Option<&BackendRecord>,
) -> Result<(), StateError> {
    if cx.format_level >= FORMAT_LEVEL_PLACEMENT
        && let Some(id) = key.backend_id()
    {
        cx.txn.put(Table::FailedStarts, row_keys::key(name), id.as_bytes().to_vec());
    }
    if let Some(ended) = ended {
        finish_alarm(cx, ended)?;
    }
    schedule_restart(cx, name, key, ended)
}

/// Marks a backend as lost after its key was freed without a report, and queues an order to kill it.
fn mark_lost(cx: &mut Context, id: &str, name: &str, key: &KeyRecord) -> Result<(), StateError> {
    let mut backend = cx.view().known_backend(id)?;
    ensure(backend.token == key.token, || {
        format!("key {name:?} has token {} and its backend {}", key.token, backend.token)
    })?;

    if !backend.has_ended() {
        let lost = BackendState::lost(backend.state().status());
        record_state(cx, id, &mut backend, lost)?;
        delete_action(cx, backend.drone.id, (backend.token.index(), SPAWN_SUB))?;
        queue_terminate(cx, id, &mut backend, TerminationKind::Hard, TerminationReason::KeyExpired)?;
    }
    index_terminated(cx, id, &backend);
    put_backend(cx, id, &mut backend);
    Ok(())
}

/// Appends a later state to a backend's history. The caller writes the record, and calls [`index_terminated`]
/// once a terminated backend's key is free.
pub(super) fn record_state(
    cx: &mut Context,
    id: &str,
    backend: &mut BackendRecord,
    state: BackendState,
) -> Result<(), StateError> {
    let status = state.status();
    ensure(status > backend.state().status(), || {
        format!("backend {id} would go from {} to {status}", backend.state().status())
    })?;
    let was_ready = backend.was_ready();
    backend.history.push((cx.now_ms, state));
    let has_become_ready = !was_ready && backend.was_ready();
    if has_become_ready {
        record_start_success(cx, backend)?;
    }
    if has_become_ready || status == BackendStatus::Terminated {
        judge_first_start(cx, id, backend)?;
        judge_unproven(cx, id, backend)?;
    }
    // `ends_as_idle` lets new activity cancel the order to terminate an idle backend. Clear it once the
    // backend has begun to terminate, since it is then too late to cancel.
    backend.ends_as_idle &= status < BackendStatus::Terminating;
    if status == BackendStatus::Terminated {
        cx.txn.delete(Table::DroneBackends, row_keys::drone_backend(backend.drone.id, id));
        count_code_backend(cx, backend)?;
        if backend.id_supplied {
            let forget_at_ms = cx.now_ms.saturating_add(SUPPLIED_ID_KEEP_MS);
            cx.txn.put(Table::SuppliedEnds, row_keys::timed(forget_at_ms, id.as_bytes()), Vec::new());
        }
        let mut drone = cx.view().known_drone(backend.drone.id)?;
        count_down(&mut drone.backend_count, "backends of a drone")?;
        drone.backends_digest = drone.backends_digest.map(|digest| digest.without(id));
        let bytes = backend.start.as_ref().map_or(0, |start| start.memory_bytes);
        drone.change_scheduling(|scheduling| {
            scheduling.declared_bytes = scheduling.declared_bytes.saturating_sub(bytes)
        });
        put_drone(cx, backend.drone.id, &drone);
        judge_trial(cx, id, backend, &drone)?;
    }
    backend_changed(cx, id);
    Ok(())
}
