//! Writes backends, drones and actions, and maintains their indexes.

use super::action_record::ActionRecord;
use super::drone_reads::DroneReads;
use super::drone_record::DroneRecord;
use super::records::{BackendRecord, Presence};
use crate::entry::{Context, Wakeup, take_due, wake};
use holdfast_keys::{Renewer, invalidate_renewability};
use holdfast_tables::{ReadState, StateError, Table, count_down, row_keys};
use holdfast_types::DroneId;

pub(crate) fn actions_changed(cx: &mut Context, drone_id: DroneId) {
    wake(cx, Wakeup::Actions { drone_id });
}

pub(crate) fn backend_changed(cx: &mut Context, backend_id: &str) {
    wake(cx, Wakeup::Backend { backend_id: backend_id.to_owned() });
}

pub(crate) fn put_backend(cx: &mut Context, id: &str, record: &mut BackendRecord) {
    index_backend_end(cx, id, record);
    cx.put(Table::Backends, id, record);
}

/// Updates the entry of a backend in `backend_ends`. The caller writes the record.
pub(crate) fn index_backend_end(cx: &mut Context, id: &str, record: &mut BackendRecord) {
    let ends_at_ms = record.ends_at_ms();
    cx.reindex(Table::BackendEnds, id.as_bytes(), record.end_indexed_at_ms, ends_at_ms);
    record.end_indexed_at_ms = ends_at_ms;
}

/// Returns drone `id` if `session` is its latest. An older session may belong to an earlier process.
pub(crate) fn drone_of_session(
    cx: &Context,
    id: DroneId,
    session: &str,
) -> Result<Option<DroneRecord>, StateError> {
    Ok(cx.view().drone(id)?.filter(|drone| drone.session.id == session))
}

pub(crate) fn put_drone(cx: &mut Context, id: DroneId, record: &DroneRecord) {
    cx.put(Table::Drones, row_keys::drone(id), record);
}

/// Records in the index `drones_heard` that the drone was just heard from. The caller writes the record.
pub(crate) fn index_drone(cx: &mut Context, id: DroneId, record: &mut DroneRecord) {
    let from_ms = record.heard_indexed_at_ms.replace(cx.now_ms);
    cx.reindex(Table::DronesHeard, &row_keys::drone(id), from_ms, Some(cx.now_ms));
}

pub(crate) fn put_action(cx: &mut Context, drone: DroneId, (index, sub): (u64, u32), record: &ActionRecord) {
    cx.put(Table::Actions, row_keys::action(drone, index, sub), record);
    actions_changed(cx, drone);
}

/// Deletes an action if it exists. Wakes no session, since there is nothing new to send.
pub(crate) fn delete_action(
    cx: &mut Context,
    drone_id: DroneId,
    (index, sub): (u64, u32),
) -> Result<(), StateError> {
    let key = row_keys::action(drone_id, index, sub);
    if cx.txn.get(Table::Actions, &key)?.is_some() {
        cx.txn.delete(Table::Actions, key);
    }
    Ok(())
}

pub(super) fn next_terminate_key(cx: &mut Context) -> (u64, u32) {
    let sub = cx.platform.next_terminate_sub;
    cx.platform.next_terminate_sub += 1;
    (cx.at.index, sub)
}

/// Marks a backend as [`Presence::Leaving`], so that its key is not renewed. The caller writes the record.
pub(crate) fn mark_leaving(
    cx: &mut Context,
    id: &str,
    backend: &mut BackendRecord,
) -> Result<(), StateError> {
    backend.drone.presence = Presence::Leaving;
    invalidate_renewability(cx, Renewer::Drone(backend.drone.id), id)
}

/// Queues the record of a terminated backend that holds no key for deletion by the sweep.
pub(crate) fn index_terminated(cx: &mut Context, id: &str, backend: &BackendRecord) {
    if let Some((at_ms, _)) = backend.history.last() {
        cx.txn.put(Table::Terminated, row_keys::timed(*at_ms, id.as_bytes()), Vec::new());
    }
}

/// Releases up to `limit` caller-supplied backend ids that expire by `until_ms`. Returns true if any did.
pub(crate) fn forget_supplied_ids(cx: &mut Context, until_ms: u64, limit: usize) -> Result<bool, StateError> {
    let ids = take_due(cx, Table::SuppliedEnds, until_ms, limit)?;
    let any = !ids.is_empty();
    for id in ids {
        cx.txn.delete(Table::SuppliedIds, id.into_bytes());
        count_down(&mut cx.progress.supplied_ids, "supplied backend ids")?;
    }
    Ok(any)
}
