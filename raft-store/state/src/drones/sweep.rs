//! Deletes the records of backends and drones that are long gone.

use super::limits::{DRAINED_DRONE_KEEP_MS, DRONE_KEEP_MS};
use crate::backends::{
    BackendReads, DroneReads, delete_actions_of, drone_of, index_drone, put_drone, unindex_backend,
};
use crate::entry::{Context, SWEEP_RECORDS_MAX, take_due};
use crate::files::FileReads;
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_tables::{ReadState, StateError, Table, row_keys};

pub(crate) fn sweep_terminated(cx: &mut Context) -> Result<(), StateError> {
    let Some(until_ms) = cx.now_ms.checked_sub(cx.cluster()?.terminated_keep_ms) else {
        return Ok(());
    };
    for id in take_due(cx, Table::Terminated, until_ms, SWEEP_RECORDS_MAX)? {
        let backend = cx.view().known_backend(&id)?;
        delete_actions_of(cx, &backend)?;
        unindex_backend(cx, &id, &backend)?;
        if backend.failed_starts > 0 || cx.format_level >= FORMAT_LEVEL_PLACEMENT {
            let key = row_keys::key(backend.key.as_name());
            if cx.txn.get(Table::FailedStarts, &key)?.as_deref() == Some(id.as_bytes()) {
                cx.txn.delete(Table::FailedStarts, key);
            }
        }
        cx.txn.delete(Table::Backends, id.into_bytes());
    }
    Ok(())
}

/// Deletes long-silent drones that have no backends and no unsaved files. Rechecks the others a day later.
pub(crate) fn sweep_drones(cx: &mut Context) -> Result<(), StateError> {
    let Some(until_ms) = cx.now_ms.checked_sub(DRONE_KEEP_MS) else { return Ok(()) };
    let end = row_keys::after_time(until_ms);
    for (entry, _) in cx.txn.scan(Table::DronesHeard, &[], Some(&end), SWEEP_RECORDS_MAX)? {
        let drone_id = drone_of(Table::DronesHeard, &entry)?;
        let mut drone = cx.view().known_drone(drone_id)?;
        let keep_ms = if drone.draining { DRAINED_DRONE_KEEP_MS } else { DRONE_KEEP_MS };
        if drone.backend_count > 0
            || cx.now_ms.saturating_sub(drone.heard_at_ms()) < keep_ms
            || cx.view().is_awaited_home(&drone)?
        {
            index_drone(cx, drone_id, &mut drone);
            put_drone(cx, drone_id, &drone);
        } else {
            cx.txn.delete(Table::DronesHeard, entry);
            cx.txn.delete(Table::DroneNames, row_keys::pair(&drone.cluster, &drone.name));
            cx.txn.delete(Table::Drones, row_keys::drone(drone_id));
        }
    }
    Ok(())
}
