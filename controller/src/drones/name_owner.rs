//! Ties a drone's name to the data directory that has its backends.
//!
//! The state machine protects a name only for a few seconds after a heartbeat, and lets a restarted drone
//! take it at once. So a clone of the machine could take the name while the original restarts. The clone
//! would report an empty list of backends, which would end all those of the original.

use holdfast_api::BackendStatus;
use holdfast_state::backends::{DroneReads, Presence};
use holdfast_state::drones::RegisterDrone;
use holdfast_tables::{ReadState, StateError, View};

/// The reason for refusing a drone whose name is taken. Short enough for a close frame.
pub const OWNED_ELSEWHERE: &str = "its backends are in another data directory: give this drone another --name, or wait until their keys expire";

/// Returns true if the name belongs to a drone with another data directory, which has a backend whose key can
/// still be renewed. That claim ends when the keys expire or the drone is declared lost, so a replacement
/// does not wait forever. Backends that the drone never reported do not count, since they may be on no disk.
pub fn is_owned_elsewhere<R: ReadState>(
    view: &View<R>,
    register: &RegisterDrone,
) -> Result<bool, StateError> {
    let Some((id, owner)) = view.drone_by_name(&register.cluster, &register.name)? else { return Ok(false) };
    if owner.data_id == register.data_id {
        return Ok(false);
    }
    let mut is_owned = false;
    view.each_drone_backend(id, |backend| {
        is_owned = backend.drone.data_id == owner.data_id
            && backend.drone.presence != Presence::Leaving
            && backend.state().status() > BackendStatus::Scheduled;
        !is_owned
    })?;
    Ok(is_owned)
}
