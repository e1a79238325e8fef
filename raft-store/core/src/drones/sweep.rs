//! Deletes the records of backends and drones that are long gone.

use super::limits::{DRAINED_DRONE_KEEP_MS, DRONE_KEEP_MS};
use crate::backends::drone_of;
use crate::entry::{Applier, SWEEP_RECORDS_MAX};
use crate::tables::codec::FORMAT_LEVEL_PLACEMENT;
use crate::tables::{ReadState, StateError, Table, row_keys};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn sweep_terminated(&mut self) -> Result<(), StateError> {
        let Some(until_ms) = self.now_ms.checked_sub(self.cluster()?.terminated_keep_ms) else {
            return Ok(());
        };
        for id in self.take_due(Table::Terminated, until_ms, SWEEP_RECORDS_MAX)? {
            let backend = self.view().known_backend(&id)?;
            self.delete_actions_of(&backend)?;
            self.unindex_backend(&id, &backend)?;
            if backend.failed_starts > 0 || self.format_level >= FORMAT_LEVEL_PLACEMENT {
                let key = row_keys::pair(&backend.key.namespace, &backend.key.name);
                if self.txn.get(Table::FailedStarts, &key)?.as_deref() == Some(id.as_bytes()) {
                    self.txn.delete(Table::FailedStarts, key);
                }
            }
            self.txn.delete(Table::Backends, id.into_bytes());
        }
        Ok(())
    }

    /// Deletes the records of drones that have been silent for long and have neither backends nor unsaved files. The others are
    /// looked at again a day later.
    pub(crate) fn sweep_drones(&mut self) -> Result<(), StateError> {
        let Some(until_ms) = self.now_ms.checked_sub(DRONE_KEEP_MS) else { return Ok(()) };
        let end = row_keys::after_time(until_ms);
        for (entry, _) in self.txn.scan(Table::DronesHeard, &[], Some(&end), SWEEP_RECORDS_MAX)? {
            let drone_id = drone_of(Table::DronesHeard, &entry)?;
            let mut drone = self.view().known_drone(drone_id)?;
            let keep_ms = if drone.draining { DRAINED_DRONE_KEEP_MS } else { DRONE_KEEP_MS };
            if drone.backend_count > 0
                || self.now_ms.saturating_sub(drone.heard_at_ms()) < keep_ms
                || self.view().is_awaited_home(&drone)?
            {
                self.file_drone(drone_id, &mut drone);
                self.put_drone(drone_id, &drone);
            } else {
                self.txn.delete(Table::DronesHeard, entry);
                self.txn.delete(Table::DroneNames, row_keys::pair(&drone.cluster, &drone.name));
                self.txn.delete(Table::Drones, row_keys::drone(drone_id));
            }
        }
        Ok(())
    }
}
