//! An operator declares a drone's machine dead, which frees the keys of its backends before they expire.
//!
//! The declaration cannot be verified. If a backend is still running, its key can get a second backend, a
//! case that invariant 1 excludes. But no message from the drone may affect the keys' next holders:
//!
//! - The drone's session ends, so its reports, lists, heartbeats and acknowledgements are ignored.
//! - Renewals are not tied to a session, but are refused because the backends have terminated.
//! - The drone gets no backend from an acquisition in flight, and no undelivered spawn.
//! - The lost process (its incarnation) never registers again. A restarted Holdfast drone is a new
//!   incarnation: it lists its backends, and is ordered to kill them. Plane drones have no incarnations, so
//!   they are refused until the operator allows them.
//!
//! One log entry frees a bounded number of keys. The drone's name stays blocked until all are free, because a
//! restarted drone would adopt the remaining backends.

use super::commands::RegisterDrone;
use super::limits::{LOST_BACKENDS_PER_ENTRY_MAX, LOST_DRONES_MAX, LOST_INCARNATIONS_MAX, NAME_HELD_MS};
use crate::backends::{BackendReads, DroneReads, DroneRecord, LostDroneRecord, put_drone};
use crate::entry::{Changed, CommandResult, Context, Drained, PlatformState, Refusal, Wakeup, wake};
use crate::files::{Departure, stop_awaiting};
use holdfast_keys::{KeyReads, Platform, release};
use holdfast_tables::{ReadState, StateError, Table, damaged, row_keys};

pub(crate) fn declare_drone_lost(
    cx: &mut Context,
    cluster: &str,
    name: &str,
    incarnation: &str,
) -> CommandResult<Drained> {
    let found = cx.view().drone_by_name(cluster, name)?;
    let (drone_id, mut drone) = found.ok_or_else(|| Refusal::NoSuchDrone(name.to_owned()))?;
    let mut lost = cx.view().lost_drone(cluster, name)?.unwrap_or_default();
    let is_known = lost.names(incarnation);
    if drone.incarnation != incarnation {
        // The drone has restarted. A retried request must not declare its new process lost.
        return match is_known {
            true => Ok(Drained { updated: false, remaining: 0 }),
            false => Err(Refusal::DroneRestarted(name.to_owned()).into()),
        };
    }
    stop_awaiting(cx, &drone, Departure::DeclaredLost)?;
    let updated = !is_known || !lost.refuses_plane;
    if updated {
        lost.incarnations.retain(|known| known != incarnation);
        if lost.incarnations.len() >= LOST_INCARNATIONS_MAX {
            lost.incarnations.remove(0);
        }
        lost.incarnations.push(incarnation.to_owned());
        lost.refuses_plane = true;
        lost.at_ms = cx.now_ms;
        put_lost_drone(cx, cluster, name, &lost)?;
        // A drone's name stays reserved for `NAME_HELD_MS` after its last contact. Backdate that contact, so
        // that a restarted drone can register at once.
        drone.registered_at_ms = drone.heard_at_ms().min(cx.now_ms.saturating_sub(NAME_HELD_MS));
        drone.session.id = String::new();
        drone.heartbeat = None;
        drone.session.is_listed = false;
        drone.stopping = true;
        put_drone(cx, drone_id, &drone);
        wake(cx, Wakeup::Session { drone_id, session: String::new() });
    }
    for (id, _) in cx.view().drone_backends(drone_id, None, LOST_BACKENDS_PER_ENTRY_MAX)? {
        let of = cx.view().known_backend(&id)?.key;
        let key = cx.view().key(of.as_name())?.filter(|key| key.backend_id() == Some(&id));
        let key = key.ok_or_else(|| damaged(format!("the live backend {id} holds no key")))?;
        release(cx, of.as_name(), &key)?;
        PlatformState::key_freed(cx, of.as_name(), &key)?;
    }
    let remaining = cx.view().known_drone(drone_id)?.backend_count;
    Ok(Drained { updated, remaining })
}

pub(crate) fn undo_drone_lost(cx: &mut Context, cluster: &str, name: &str) -> CommandResult<Changed> {
    let Some(mut lost) = cx.view().lost_drone(cluster, name)? else {
        cx.view().drone_by_name(cluster, name)?.ok_or_else(|| Refusal::NoSuchDrone(name.to_owned()))?;
        return Ok(Changed(false));
    };
    let updated = std::mem::take(&mut lost.refuses_plane);
    if updated {
        put_lost_drone(cx, cluster, name, &lost)?;
    }
    Ok(Changed(updated))
}

/// Refuses the registration of a drone that was declared lost. `old` is the name's current drone record.
pub(super) fn refuse_lost(
    cx: &Context,
    register: &RegisterDrone,
    old: Option<&DroneRecord>,
) -> CommandResult<()> {
    let Some(lost) = cx.view().lost_drone(&register.cluster, &register.name)? else { return Ok(()) };
    let is_plane = register.data_id.is_none();
    if lost.names(&register.incarnation) || (is_plane && lost.refuses_plane) {
        return Err(Refusal::DeclaredLost.into());
    }
    let holds_keys = old.is_some_and(|old| old.backend_count > 0 && lost.names(&old.incarnation));
    if holds_keys { Err(Refusal::NameTaken.into()) } else { Ok(()) }
}

fn put_lost_drone(
    cx: &mut Context,
    cluster: &str,
    name: &str,
    lost: &LostDroneRecord,
) -> Result<(), StateError> {
    let row_key = row_keys::pair(cluster, name);
    if cx.txn.get(Table::LostDrones, &row_key)?.is_none() {
        let known = cx.view().lost_drones(LOST_DRONES_MAX)?;
        if known.len() >= LOST_DRONES_MAX
            && let Some((oldest, _)) = known.into_iter().min_by_key(|(_, lost)| lost.at_ms)
        {
            cx.txn.delete(Table::LostDrones, oldest);
        }
    }
    cx.put(Table::LostDrones, row_key, lost);
    Ok(())
}
