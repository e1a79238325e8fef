//! Applies drones' registrations, heartbeats, drains and shutdowns.

use super::commands::{HeartbeatItem, RegisterDrone};
use super::limits::{DRONE_ID_MAX, HEARTBEATS_PER_ENTRY_MAX, NAME_HELD_MS, RESUME_ACTIONS_MAX};
use super::lost::refuse_lost;
use crate::backends::{
    ActionReads, ActionRecord, BackendReads, BackendRecord, DroneReads, DroneRecord, DroneSession,
    HEARD_REINDEX_MS, HeartbeatRecord, PendingAction, Presence, SpawnTarget, actions_changed,
    backend_changed, delete_action, drone_of_session, index_drone, put_action, put_backend, put_drone,
};
use crate::entry::{CommandResult, Context, Drained, Refusal, Registered, Wakeup, check_size, full, wake};
use crate::files::{Departure, stop_awaiting};
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, damaged, each_row, row_keys};
use holdfast_types::{BackendsDigest, DroneId};

pub(crate) fn register_drone(cx: &mut Context, register: &RegisterDrone) -> CommandResult<Registered> {
    let (drone_id, old) = match cx.view().drone_by_name(&register.cluster, &register.name)? {
        Some((drone_id, drone)) if drone.session.id == register.session => {
            return Ok(Registered { drone_id });
        }
        Some((drone_id, drone)) => (drone_id, Some(drone)),
        None if cx.progress.last_drone_id == DRONE_ID_MAX => {
            return Err(full("the number of drones"));
        }
        None => (DroneId(cx.progress.last_drone_id + 1), None),
    };
    refuse_lost(cx, register, old.as_ref())?;
    let restarted = old.as_ref().is_some_and(|old| old.incarnation != register.incarnation);
    if restarted
        && !register.take_over
        && let Some(old) = old.as_ref()
    {
        let held_ms = NAME_HELD_MS.min(cx.cluster()?.lease.renew_ms / 2);
        if cx.now_ms.saturating_sub(old.heard_at_ms()) < held_ms {
            return Err(Refusal::NameTaken.into());
        }
    }
    if register.data_id.is_none() {
        repeat_spawns(cx, drone_id, register)?;
    }
    if old.is_none() {
        cx.progress.last_drone_id = drone_id.0;
        let name = row_keys::pair(&register.cluster, &register.name);
        cx.txn.put(Table::DroneNames, name, row_keys::drone(drone_id));
    }
    let old = old.unwrap_or_default();
    if old.data_id != register.data_id {
        stop_awaiting(cx, &old, Departure::Replaced)?;
    }
    let keeps_digest = register.own_leases && !restarted && old.data_id == register.data_id;
    let backends_digest = if keeps_digest { old.backends_digest } else { None };
    let resumes = match register.digest.zip(backends_digest) {
        Some((offered, known)) => offered == known || lacks_only_spawns(cx, drone_id, &old, offered, known)?,
        None => false,
    };
    let mut record = DroneRecord {
        cluster: register.cluster.clone(),
        name: register.name.clone(),
        pool: register.pool.clone(),
        incarnation: register.incarnation.clone(),
        data_id: register.data_id.clone(),
        session: DroneSession {
            id: register.session.clone(),
            address: register.address.clone(),
            registered_index: cx.at.index,
            is_listed: register.data_id.is_none() || resumes,
            controller: register.controller,
            version: register.version.clone(),
            git_hash: register.git_hash.clone(),
        },
        offer: register.offer.clone(),
        registered_at_ms: cx.now_ms,
        // A new process has a new clock, so it gets no backends before its own first heartbeat.
        heartbeat: if restarted { None } else { old.heartbeat },
        stopping: old.stopping && !restarted,
        own_leases: register.own_leases && register.data_id.is_some(),
        backends_digest,
        ..old
    };
    record.change_scheduling(|scheduling| {
        scheduling.condition = register.condition.clone();
        // Retry the workloads that failed on this drone at once, since a restart often follows a repair.
        if restarted {
            scheduling.demotions.iter_mut().for_each(|demotion| demotion.probe_at_ms = 0);
        }
    });
    index_drone(cx, drone_id, &mut record);
    put_drone(cx, drone_id, &record);
    wake(cx, Wakeup::Session { drone_id, session: register.session.clone() });
    actions_changed(cx, drone_id);
    Ok(Registered { drone_id })
}

/// Returns true if the drone's `offered` digest of its backends differs from the `known` one only by recent
/// spawns that can still be sent, as is common under load. The drone then need not list its backends.
fn lacks_only_spawns(
    cx: &Context,
    drone_id: DroneId,
    drone: &DroneRecord,
    offered: BackendsDigest,
    mut known: BackendsDigest,
) -> Result<bool, StateError> {
    let start = row_keys::drone(drone_id);
    let end = row_keys::after_drone(drone_id);
    if cx.txn.scan(Table::Actions, &start, Some(&end), RESUME_ACTIONS_MAX + 1)?.len() > RESUME_ACTIONS_MAX {
        return Ok(false);
    }
    let due = cx.view().due_actions(drone_id, &drone.session.id, None, cx.now_ms, usize::MAX)?;
    let spawns = due.iter().filter(|due| matches!(due.record.action, PendingAction::Spawn { .. }));
    Ok(spawns.rev().take_while(|spawn| spawn.backend.termination_asked.is_none()).any(|spawn| {
        known = known.without(&spawn.record.backend_id);
        known == offered
    }))
}

/// Resends unacknowledged spawns to a reconnected Plane drone. Their deadlines use the drone's wall clock, so
/// they stay valid. Sets `spawn_repeated` on each backend, since the drone may start it twice. If a spawn
/// cannot be resent, deletes it and marks the backend `Doubtful`, since the drone may have received it.
fn repeat_spawns(cx: &mut Context, drone_id: DroneId, register: &RegisterDrone) -> Result<(), StateError> {
    let mut spawns = Vec::new();
    let start = row_keys::drone(drone_id);
    let end = row_keys::after_drone(drone_id);
    each_row(&*cx.txn, Table::Actions, start, Some(&end), |key, value| {
        let record: ActionRecord = decode(value)?;
        if matches!(record.action, PendingAction::Spawn { .. }) {
            spawns
                .push((row_keys::split_action(key).ok_or_else(|| damaged("the key of an action"))?, record));
        }
        Ok(true)
    })?;
    for (row_key, mut record) in spawns {
        let id = record.backend_id.clone();
        let mut backend = cx.view().known_backend(&id)?;
        if may_repeat(cx, &record, &backend, register)? {
            if let PendingAction::Spawn { target: SpawnTarget::Session { session, .. }, .. } =
                &mut record.action
            {
                session.clone_from(&register.session);
            }
            backend.drone.spawn_repeated = true;
            put_action(cx, drone_id, row_key, &record);
        } else {
            delete_action(cx, drone_id, row_key)?;
            if backend.drone.presence == Presence::Expected {
                backend.drone.presence = Presence::Doubtful;
            }
            backend_changed(cx, &id);
        }
        put_backend(cx, &id, &mut backend);
    }
    Ok(())
}

fn may_repeat(
    cx: &Context,
    record: &ActionRecord,
    backend: &BackendRecord,
    register: &RegisterDrone,
) -> Result<bool, StateError> {
    let PendingAction::Spawn { target, heartbeat_at_ms, lease, .. } = &record.action else {
        return Ok(false);
    };
    let same_address = matches!(target, SpawnTarget::Session { address, .. }
        if !address.is_empty() && *address == register.address);
    let soft_at_ms = heartbeat_at_ms.saturating_add(lease.soft_terminate_ms);
    Ok(same_address
        && soft_at_ms > cx.now_ms.saturating_add(lease.renew_ms)
        && backend.termination_asked.is_none()
        && cx.view().awaits_start(&record.backend_id, backend)?)
}

pub(crate) fn record_heartbeats(cx: &mut Context, items: &[HeartbeatItem]) -> CommandResult<()> {
    check_size(items.len(), HEARTBEATS_PER_ENTRY_MAX, "the number of heartbeats in one entry")?;
    for item in items {
        let Some(mut drone) = drone_of_session(cx, item.drone_id, &item.session)? else { continue };
        if drone.heartbeat.is_none() {
            // Wake the session: actions are held back until the first heartbeat (`ActionReads::due_actions`).
            actions_changed(cx, item.drone_id);
        }
        drone.heartbeat = Some(HeartbeatRecord {
            at_ms: cx.now_ms,
            term: cx.at.term,
            local_time_ms: drone
                .heartbeat
                .map_or(item.local_time_ms, |old| old.local_time_ms.max(item.local_time_ms)),
            clock_error_ppm: item.clock_error_ppm,
        });
        if drone.heard_indexed_at_ms.is_none_or(|at_ms| cx.now_ms >= at_ms.saturating_add(HEARD_REINDEX_MS)) {
            index_drone(cx, item.drone_id, &mut drone);
        }
        put_drone(cx, item.drone_id, &drone);
    }
    Ok(())
}

pub(crate) fn drain_drone(
    cx: &mut Context,
    cluster: &str,
    name: &str,
    draining: bool,
    deadline_in_ms: Option<u64>,
) -> CommandResult<Drained> {
    let found = cx.view().drone_by_name(cluster, name)?;
    let (drone_id, mut drone) = found.ok_or_else(|| Refusal::NoSuchDrone(name.to_owned()))?;
    let before = drone.drain_deadline_ms;
    let deadline_ms = match deadline_in_ms {
        _ if !draining => None,
        Some(in_ms) => Some(cx.now_ms.saturating_add(in_ms)),
        None => before,
    };
    let updated = drone.draining != draining || before != deadline_ms;
    cx.reindex(Table::DrainEnds, &row_keys::drone(drone_id), before, deadline_ms);
    if updated {
        drone.draining = draining;
        drone.drain_deadline_ms = deadline_ms;
        put_drone(cx, drone_id, &drone);
    }
    Ok(Drained { updated, remaining: drone.backend_count })
}

pub(crate) fn note_stopping(cx: &mut Context, drone_id: DroneId, session: &str) -> Result<(), StateError> {
    if let Some(mut drone) = drone_of_session(cx, drone_id, session)?.filter(|drone| !drone.stopping) {
        drone.stopping = true;
        put_drone(cx, drone_id, &drone);
    }
    Ok(())
}
