//! Ends backends at their lifetime limit, at their idle limit, and at their drone's drain deadline.
//!
//! *Lifetimes and drains* are found through time indexes, a bounded number per entry. A drain's cursor is in
//! the state, so the drain continues through leader changes and restarts.
//!
//! *Idle* backends of Holdfast drones are ended only by a new activity notice (the drone's report of their
//! connections), never by time alone, so a drone that is cut off, restarted or unable to see connections ends
//! nothing. The outcome of a notice tells the drone when to send the next. A connection may race with the
//! order to terminate. The order therefore names its notice, the drone ignores it after a later connection,
//! and the next notice cancels it. Proxies' keep-alives also count as activity.
//!
//! Plane drones report no connections, so each keep-alive from a proxy postpones a backend's idle deadline.

use super::commands::ActivityReport;
use super::limits::{DRAIN_ENDS_PER_ENTRY_MAX, DRAINS_PER_ENTRY_MAX, ENDS_PER_ENTRY_MAX};
use crate::alarms::is_awake_for_alarm;
use crate::backends::{
    ActivityRecord, BackendReads, DroneReads, backend_changed, cancel_idle_end, drone_of, put_backend,
    queue_terminate, request_termination,
};
use crate::entry::{Context, Idle};
use holdfast_tables::{ReadState, StateError, Table, damaged, name_of, row_keys};
use holdfast_types::{DroneId, TerminationKind, TerminationReason};

/// Time limits stop a backend gracefully. That suffices, since the drone kills it after its grace period.
const KIND: TerminationKind = TerminationKind::Soft;
const REASON: TerminationReason = TerminationReason::Swept;
/// An idle backend is not stopped while its key's alarm is due. Its drone then waits at least this long
/// before it reports the backend as idle again.
const RUNG_ASK_AGAIN_MS_MIN: u64 = 2_000;

pub(crate) fn enforce_time_limits(cx: &mut Context) -> Result<(), StateError> {
    let until = row_keys::after_time(cx.now_ms);
    for (entry, _) in cx.txn.scan(Table::BackendEnds, &[], Some(&until), ENDS_PER_ENTRY_MAX)? {
        let id = name_of(Table::BackendEnds, &entry)?;
        let backend = cx.view().known_backend(&id)?;
        request_termination(cx, &id, backend, KIND, REASON)?;
    }
    end_drained(cx, &until)
}

/// Requests the termination of the remaining backends on drones that are past their drain deadline.
fn end_drained(cx: &mut Context, until: &[u8]) -> Result<(), StateError> {
    let mut room = DRAIN_ENDS_PER_ENTRY_MAX;
    for (entry, cursor) in cx.txn.scan(Table::DrainEnds, &[], Some(until), DRAINS_PER_ENTRY_MAX)? {
        let drone_id = drone_of(Table::DrainEnds, &entry)?;
        let after = String::from_utf8(cursor).map_err(|_| damaged("the cursor of a drain"))?;
        let after = Some(after.as_str()).filter(|after| !after.is_empty());
        let backends = cx.view().drone_backends(drone_id, after, room)?;
        for (id, _) in &backends {
            let backend = cx.view().known_backend(id)?;
            request_termination(cx, id, backend, KIND, REASON)?;
        }
        match backends.last() {
            Some((reached, _)) if backends.len() == room => {
                cx.txn.put(Table::DrainEnds, entry, reached.clone().into_bytes());
                return Ok(());
            }
            _ => cx.txn.delete(Table::DrainEnds, entry),
        }
        room -= backends.len();
    }
    Ok(())
}

pub(crate) fn record_activity(
    cx: &mut Context,
    drone_id: DroneId,
    incarnation: &str,
    activity_id: i64,
    items: &[ActivityReport],
) -> Result<Idle, StateError> {
    let mut idle = Vec::new();
    if cx.view().drone(drone_id)?.is_none_or(|drone| drone.incarnation != incarnation) {
        return Ok(Idle(idle));
    }
    for item in items {
        if let Some(due_in_ms) = apply_activity(cx, drone_id, incarnation, activity_id, item)? {
            idle.push((item.backend_id.clone(), due_in_ms));
        }
    }
    Ok(Idle(idle))
}

/// Records a backend's activity, and ends it if idle for too long. Otherwise returns the milliseconds left.
fn apply_activity(
    cx: &mut Context,
    drone_id: DroneId,
    incarnation: &str,
    activity_id: i64,
    item: &ActivityReport,
) -> Result<Option<u64>, StateError> {
    let Some(mut backend) = cx.view().backend(&item.backend_id)? else { return Ok(None) };
    let Some(max_idle_seconds) = backend.limits.max_idle_seconds else { return Ok(None) };
    let known = backend.activity.as_ref().filter(|known| known.incarnation == incarnation);
    if backend.drone.id != drone_id
        || item.token.is_some_and(|token| token != backend.token)
        || (backend.is_ending() && !backend.ends_as_idle)
        || known.is_some_and(|known| known.activity_id >= activity_id)
    {
        return Ok(None);
    }
    let was_ending = cancel_idle_end(cx, &mut backend)?;
    // Idle time counts only from when the backend became ready.
    let ready_at_ms = backend.ready_at_ms().unwrap_or(cx.now_ms);
    let kept_alive_at_ms = backend.activity.as_ref().and_then(|known| known.kept_alive_at_ms);
    let earliest_ms = ready_at_ms.max(kept_alive_at_ms.unwrap_or(0));
    let idle_since_ms = item.idle_ms.map(|ms| cx.now_ms.saturating_sub(ms).max(earliest_ms));
    let incarnation = incarnation.to_owned();
    backend.activity = Some(ActivityRecord { incarnation, activity_id, idle_since_ms, kept_alive_at_ms });
    let limit_ms = u64::from(max_idle_seconds) * 1000;
    let mut due_in_ms =
        idle_since_ms.map(|since_ms| since_ms.saturating_add(limit_ms).saturating_sub(cx.now_ms));
    if due_in_ms == Some(0) && is_awake_for_alarm(cx, &backend)? {
        due_in_ms = Some(limit_ms.max(RUNG_ASK_AGAIN_MS_MIN));
    }
    let ends = due_in_ms == Some(0);
    if ends {
        backend.ends_as_idle = true;
        backend.termination_asked = Some((KIND, REASON));
        queue_terminate(cx, &item.backend_id, &mut backend, KIND, REASON)?;
    }
    put_backend(cx, &item.backend_id, &mut backend);
    if was_ending || ends {
        backend_changed(cx, &item.backend_id);
    }
    Ok(if ends { None } else { due_in_ms })
}
