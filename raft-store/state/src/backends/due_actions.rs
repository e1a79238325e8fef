//! Finds the actions that are ready to be sent to a drone.

use super::action_record::{ActionRecord, PendingAction, SpawnTarget};
use super::drone_reads::DroneReads;
use super::drone_record::DroneRecord;
use super::reads::BackendReads;
use super::records::BackendRecord;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, each_row, ensure, row_keys};
use holdfast_types::DroneId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueAction {
    /// The action's id in the drone protocol, `ak-…`.
    pub action_id: String,
    /// The log index of the entry that queued the action.
    pub index: u64,
    /// The action's number within the log entry that queued it.
    pub sub: u32,
    pub record: ActionRecord,
    pub backend: BackendRecord,
    /// For a spawn, the start of the lease on the drone's clock, in milliseconds.
    pub lease_from_ms: Option<i64>,
}

#[ext(ActionReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the actions to send on a drone's session, oldest first, starting after `after` (log index,
    /// sub). Returns none until the session's backend list is applied. A spawn is included only if its
    /// backend has not started, it targets this session or incarnation, and its soft deadline has not passed.
    fn due_actions(
        &self,
        drone_id: DroneId,
        session: &str,
        after: Option<(u64, u32)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<DueAction>, StateError> {
        let mut due = Vec::new();
        let Some(drone) = self.drone(drone_id)?.filter(|drone| drone.session.id == session) else {
            return Ok(due);
        };
        // Send nothing before a Holdfast drone's first heartbeat, which gives the clock for a spawn's
        // deadlines. Other actions wait too, since they are sent in order and a skipped spawn would be lost.
        let may_act = drone.session.is_listed && (drone.is_plane() || drone.heartbeat.is_some());
        if limit == 0 || !may_act {
            return Ok(due);
        }
        let start = match after {
            Some((index, sub)) => row_keys::after(row_keys::action(drone_id, index, sub)),
            None => row_keys::drone(drone_id),
        };
        each_row(&self.0, Table::Actions, start, Some(&row_keys::after_drone(drone_id)), |key, value| {
            let (index, sub) = row_keys::split_action(key).ok_or_else(|| damaged("the key of an action"))?;
            let record: ActionRecord = decode(value)?;
            let Some(backend) = self.backend(&record.backend_id)? else {
                // The sweep may have deleted the action with its backend since the scan.
                let is_deleted = self.0.get(Table::Actions, key)?.is_none();
                ensure(is_deleted, || {
                    format!("an action is about the unknown backend {}", record.backend_id)
                })?;
                return Ok(true);
            };
            let lease_from_ms = lease_from_ms(&drone, &record.action);
            let is_due = match &record.action {
                PendingAction::Spawn { heartbeat_at_ms, lease, .. } => {
                    lease_from_ms.is_some()
                        && now_ms.saturating_sub(*heartbeat_at_ms) < lease.soft_terminate_ms
                        && self.awaits_start(&record.backend_id, &backend)?
                }
                // Send only the backend's latest terminate order. A newer one may exist since the scan.
                PendingAction::Terminate { .. } => {
                    backend.terminate_action == Some((index, sub)) && is_end_current(&backend, &drone)
                }
            };
            if is_due {
                let action_id = row_keys::action_id(index, sub);
                due.push(DueAction { action_id, index, sub, record, backend, lease_from_ms });
            }
            Ok(due.len() < limit)
        })?;
        Ok(due)
    }
}

/// Returns true if the terminate order may be sent. An order to end an idle backend goes only to the drone
/// process that reported it idle.
fn is_end_current(backend: &BackendRecord, drone: &DroneRecord) -> bool {
    !backend.ends_as_idle
        || backend.activity.as_ref().is_some_and(|notice| notice.incarnation == drone.incarnation)
}

/// Returns the start of a spawn's lease on the drone's clock, or `None` if `action` is no spawn for it.
///
/// For a Holdfast drone, the lease starts when the last heartbeat before the acquisition was recorded. That
/// time is the drone's clock at its latest heartbeat, minus the cluster time between the two. A heartbeat is
/// recorded after it is sent, so the result may be too early, which only shortens the lease.
fn lease_from_ms(drone: &DroneRecord, action: &PendingAction) -> Option<i64> {
    let PendingAction::Spawn { target, local_time_ms, heartbeat_at_ms, .. } = action else { return None };
    match target {
        SpawnTarget::Session { session, .. } => (*session == drone.session.id).then_some(*local_time_ms),
        SpawnTarget::Incarnation(incarnation) if *incarnation != drone.incarnation => None,
        SpawnTarget::Incarnation(_) => {
            let heartbeat = drone.heartbeat?;
            let passed_ms = heartbeat.at_ms.saturating_sub(*heartbeat_at_ms);
            Some(heartbeat.local_time_ms.saturating_sub(i64::try_from(passed_ms).unwrap_or(i64::MAX)))
        }
    }
}
