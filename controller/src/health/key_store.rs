//! Detects a cluster that is used only for locks, so that its output can omit backends and drones.

use super::drone_state::has_left;
use holdfast_api::machine::MachineRole;
use holdfast_state::backends::DroneReads;
use holdfast_state::files::FileReads;
use holdfast_state::machines::MachineReads;
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;

/// Maximum drone records read. A cluster with this many is assumed to run backends.
const DRONES_READ_MAX: usize = 32;

/// Returns true if the cluster has templates, drones, saved files, or machines that are not only controllers.
pub fn has_platform<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<bool, StateError> {
    let drones = view.drones(DroneId(0), DRONES_READ_MAX)?;
    Ok(drones.len() == DRONES_READ_MAX
        || drones.iter().any(|(_, drone)| !has_left(drone, now_ms))
        || !view.templates("", 1)?.is_empty()
        || view.files_stores()?.iter().any(|(_, store)| store.keys > 0)
        || view.machines()?.iter().any(|(_, machine)| machine.roles != [MachineRole::Controller].into()))
}
