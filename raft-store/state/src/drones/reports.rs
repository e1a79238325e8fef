//! Applies drones' reports of their backends' states.
//!
//! A `terminated` report frees the key at once if it proves that no process of the backend runs. It must come
//! from the data directory that started the backend, since a drone with the same name on another disk knows
//! nothing of it. For a Plane drone, the key stays held until it expires in two cases: the spawn was sent
//! twice, so a second process may run, or the report is `lost`, so the spawn may still arrive.

use super::commands::{ReportStates, StateReport};
use super::ends::{prepare_next_start, record_state};
use crate::backends::{
    BackendReads, BackendRecord, DroneRecord, Presence, backend_changed, delete_action, delete_actions_of,
    drone_of_session, index_backend_end, index_terminated, mark_leaving, put_backend, queue_terminate,
};
use crate::entry::{Context, ReportOutcome, SPAWN_SUB};
use holdfast_keys::{KeyReads, release};
use holdfast_tables::codec::FORMAT_LEVEL_LATE_ENDS;
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::{BackendState, BackendStatus, DroneId, TerminationKind, TerminationReason};

pub(crate) fn report_states(
    cx: &mut Context,
    report: &ReportStates,
) -> Result<Vec<ReportOutcome>, StateError> {
    let Some(drone) = drone_of_session(cx, report.drone_id, &report.session)? else {
        return Ok(Vec::new());
    };
    let mut outcomes = Vec::with_capacity(report.reports.len());
    // A starting backend reports several states in a row. Decode and encode its record only once.
    for reports in report.reports.chunk_by(|a, b| a.backend_id == b.backend_id) {
        let id = &reports[0].backend_id;
        let Some(mut backend) = cx.view().backend(id)? else {
            outcomes.extend(reports.iter().map(|_| ReportOutcome::Unknown));
            continue;
        };
        let mut has_changed = false;
        for one in reports {
            let (outcome, changes) = report_one(cx, report.drone_id, &drone, one, &mut backend)?;
            outcomes.push(outcome);
            has_changed |= changes;
        }
        if has_changed {
            put_backend(cx, id, &mut backend);
        }
    }
    Ok(outcomes)
}

/// Applies one report, and also returns whether `backend` changed. The caller writes the record.
fn report_one(
    cx: &mut Context,
    drone_id: DroneId,
    drone: &DroneRecord,
    report: &StateReport,
    backend: &mut BackendRecord,
) -> Result<(ReportOutcome, bool), StateError> {
    let id = &report.backend_id;
    if backend.drone.id != drone_id
        || report.token.is_some_and(|token| token != backend.token)
        || backend.drone.data_id != drone.data_id
    {
        return Ok((ReportOutcome::NotHolder, false));
    }
    let status = report.state.status();
    let is_alive = status < BackendStatus::Terminated;
    // Any report shows that the spawn order arrived, so delete it. If the backend has terminated, delete its
    // `Terminate` order too.
    if is_alive {
        delete_action(cx, drone_id, (backend.token.index(), SPAWN_SUB))?;
    } else {
        delete_actions_of(cx, backend)?;
    }
    let appeared = is_alive && backend.drone.presence == Presence::Doubtful;
    if appeared {
        backend.drone.presence = Presence::Expected;
        backend_changed(cx, id);
    }
    let must_end = is_alive && (backend.has_ended() || backend.drone.presence == Presence::Leaving);
    // Queue the kill order, so that it reaches the drone even if this session breaks first.
    let is_asked =
        must_end && queue_terminate(cx, id, backend, TerminationKind::Hard, TerminationReason::KeyExpired)?;
    let is_news = status > backend.state().status();
    if is_news {
        record_state(cx, id, backend, report.state.clone())?;
    }
    if is_news && !is_alive {
        release_key_of(cx, id, backend)?;
    }
    let is_corrected = correct_lost(cx, id, backend, &report.state)?;
    let has_changed = is_news || appeared || is_asked || is_corrected;
    if has_changed {
        backend.ends_as_idle &= !must_end;
        index_backend_end(cx, id, backend);
    }
    let outcome = match (must_end, is_news) {
        (true, _) => ReportOutcome::Ended,
        (false, true) => ReportOutcome::Recorded,
        (false, false) => ReportOutcome::Old,
    };
    Ok((outcome, has_changed))
}

/// If a backend was recorded as `lost`, and its drone later reports that it ended it because the key expired
/// (as after an outage), records that instead. Neither is a failure of the program, so decisions based on
/// `lost` stay valid.
fn correct_lost(
    cx: &mut Context,
    id: &str,
    backend: &mut BackendRecord,
    reported: &BackendState,
) -> Result<bool, StateError> {
    let applies = cx.format_level >= FORMAT_LEVEL_LATE_ENDS
        && matches!(reported, BackendState::Terminated { reason: Some(TerminationReason::KeyExpired), .. })
        && backend.lost_at_ms().is_some()
        // Leave a backend `lost` if it started before this cluster was restored from a backup.
        && cx.view().restored()?.is_none_or(|restored| backend.token.index() > restored.index);
    if applies && let Some((_, state)) = backend.history.last_mut() {
        *state = reported.clone();
        backend_changed(cx, id);
    }
    Ok(applies)
}

/// Frees a terminated backend's key, or marks the backend as leaving if a process of it might still run.
fn release_key_of(cx: &mut Context, id: &str, backend: &mut BackendRecord) -> Result<(), StateError> {
    let is_unknown = backend.lost_at_ms().is_some();
    if backend.drone.spawn_repeated || (backend.drone.data_id.is_none() && is_unknown) {
        return mark_leaving(cx, id, backend);
    }
    index_terminated(cx, id, backend);
    let name = backend.key.as_name();
    if let Some(key) = cx.view().key(name)?
        && key.backend_id() == Some(id)
        && key.token == backend.token
    {
        release(cx, name, &key)?;
        prepare_next_start(cx, name, &key, Some(backend))?;
        if backend.failed_to_start() {
            cx.txn.put(Table::FailedStarts, row_keys::key(name), id.as_bytes().to_vec());
            backend.failed_starts = backend.failed_starts.saturating_add(1);
        } else {
            backend.failed_starts = 0;
        }
    }
    Ok(())
}
