//! Reconciles the state with a drone's complete list of its backends ([`crate::drones::Listing`]).

use super::commands::Listed;
use super::limits::DIGESTED_BACKENDS_MAX;
use crate::backends::{
    ActionRecord, BackendReads, BackendRecord, DroneReads, DroneRecord, PendingAction, Presence, SpawnTarget,
    actions_changed, backend_changed, cancel_idle_end, delete_action, delete_actions_of, drone_of_session,
    mark_leaving, put_action, put_backend, put_drone, queue_terminate,
};
use crate::entry::{Context, SPAWN_SUB};
use crate::files::CodeReads;
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::{DroneId, FencingToken, TerminationKind, TerminationReason};

pub(crate) fn apply_listed(cx: &mut Context, listed: &Listed) -> Result<(), StateError> {
    let drone_id = listed.drone_id;
    let drone = drone_of_session(cx, drone_id, &listed.session)?;
    // Ignore a retry after the list took effect: it would mistake newer backends for missing ones.
    let Some(mut drone) = drone.filter(|drone| !drone.session.is_listed) else {
        return Ok(());
    };
    for (id, token) in &listed.absent {
        handle_absent(cx, drone_id, &drone, id, *token)?;
    }
    for id in &listed.received {
        let backend = cx.view().backend(id)?.filter(|backend| backend.drone.id == drone_id);
        // The drone has the spawn order, so delete it. But keep an order that was queued after this session
        // registered, since that one cannot have been sent yet.
        if let Some(backend) = backend.filter(|it| it.token.index() < drone.session.registered_index) {
            delete_action(cx, drone_id, (backend.token.index(), SPAWN_SUB))?;
        }
    }
    for id in &listed.ending {
        let Some(mut backend) = cx.view().backend(id)?.filter(|backend| backend.drone.id == drone_id) else {
            continue;
        };
        let is_leaving = drone.own_leases && backend.drone.presence == Presence::Leaving;
        // Before the kill order, cancel any termination for idleness, which the drone is free to ignore.
        if is_leaving && cancel_idle_end(cx, &mut backend)? {
            put_backend(cx, id, &mut backend);
        }
        let kill = is_leaving.then_some((TerminationKind::Hard, TerminationReason::KeyExpired));
        if let Some((kind, reason)) = kill.or(backend.termination_asked)
            && !backend.has_ended()
            && queue_terminate(cx, id, &mut backend, kind, reason)?
        {
            put_backend(cx, id, &mut backend);
        }
    }
    if listed.last {
        drone.session.is_listed = true;
        if drone.own_leases && drone.backends_digest.is_none() && drone.backend_count <= DIGESTED_BACKENDS_MAX
        {
            // Compute the hash of the drone's backend ids. Reading them all is affordable: it happens once
            // per drone process, and controllers limit how often drones report their backends.
            let backends = cx.view().drone_backends(drone_id, None, usize::MAX)?;
            drone.backends_digest = Some(backends.into_iter().map(|(id, _)| id).collect());
        }
        put_drone(cx, drone_id, &drone);
        actions_changed(cx, drone_id);
    }
    Ok(())
}

/// Resends the spawn of a backend that its drone did not list, or marks it as leaving. Its key stays held.
fn handle_absent(
    cx: &mut Context,
    drone_id: DroneId,
    drone: &DroneRecord,
    id: &str,
    token: FencingToken,
) -> Result<(), StateError> {
    let Some(mut backend) = cx.view().backend(id)? else { return Ok(()) };
    if backend.drone.id != drone_id
        || backend.token != token
        || token.index() >= drone.session.registered_index
        || backend.has_ended()
        || backend.drone.presence == Presence::Leaving
    {
        return Ok(());
    }
    let is_same_disk = backend.drone.data_id == drone.data_id;
    // A drone that was downgraded to an older release would apply the default ttl, not the key's own.
    let knows_lease = backend.ttl_ms.is_none() || drone.own_leases;
    if is_same_disk && knows_lease && redirect_spawn(cx, drone_id, drone, id, &backend)? {
        return Ok(());
    }
    mark_leaving(cx, id, &mut backend)?;
    if backend.drone.data_id == drone.data_id {
        delete_action(cx, drone_id, (token.index(), SPAWN_SUB))?;
    } else {
        // Drop all orders for the backend: it was started from another disk, so this drone cannot end it.
        delete_actions_of(cx, &backend)?;
    }
    put_backend(cx, id, &mut backend);
    backend_changed(cx, id);
    Ok(())
}

/// Readdresses an undelivered spawn to the drone's current process. Returns false if it cannot be sent.
fn redirect_spawn(
    cx: &mut Context,
    drone_id: DroneId,
    drone: &DroneRecord,
    id: &str,
    backend: &BackendRecord,
) -> Result<bool, StateError> {
    let row = row_keys::action(drone_id, backend.token.index(), SPAWN_SUB);
    let Some(mut record) = cx.view().read::<ActionRecord>(Table::Actions, &row)? else { return Ok(false) };
    let PendingAction::Spawn { target, heartbeat_at_ms, lease, launch, .. } = &mut record.action else {
        return Ok(false);
    };
    // Do not resend the spawn if the drone has lost `--isolate-backends` through a restart or a downgrade.
    if launch.needs_isolation() && !drone.isolates_backends() {
        return Ok(false);
    }
    if !drone.can_fetch_code(cx.view().code_store(launch)?.as_deref()) {
        return Ok(false);
    }
    // Do not resend a spawn past its soft deadline. `due_actions` would never deliver it, and a connect would
    // find a backend that never starts.
    let is_late = cx.now_ms.saturating_sub(*heartbeat_at_ms) >= lease.soft_terminate_ms;
    if backend.termination_asked.is_some() || is_late || !cx.view().awaits_start(id, backend)? {
        return Ok(false);
    }
    *target = SpawnTarget::Incarnation(drone.incarnation.clone());
    put_action(cx, drone_id, (backend.token.index(), SPAWN_SUB), &record);
    Ok(true)
}
