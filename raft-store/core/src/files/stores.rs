//! Which stores the cluster owns, and which drones it awaits after a take-over.

use super::limits::{FILES_AWAITED_MAX, FILES_STORES_MAX};
use super::records::FilesStoreRecord;
use crate::backends::DroneRecord;
use crate::entry::{Applier, Outcome, Refusal};
use crate::tables::codec::FORMAT_LEVEL_LATE_HOMES;
use crate::tables::{ReadState, StateError};
use std::collections::BTreeSet;

/// Why a drone's data directory will not come back.
#[derive(PartialEq)]
pub(crate) enum Departure {
    DeclaredLost,
    /// Another directory has taken its name. Counts only before the take-over, by which the operator agrees.
    Replaced,
}

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(super) fn own_store(
        &mut self,
        url: &str,
        epoch: u64,
        awaited: &[String],
    ) -> Result<Outcome, StateError> {
        let earlier = self.view().files_store(url)?;
        if earlier.is_none() && self.view().files_stores()?.len() >= FILES_STORES_MAX {
            return Ok(Outcome::Refused(Refusal::Full(format!(
                "the number of stores for files ({FILES_STORES_MAX})"
            ))));
        }
        let earlier = earlier.unwrap_or_default();
        if epoch <= earlier.epoch {
            return Ok(Outcome::Updated(false));
        }
        let cluster = self.cluster()?;
        let store = FilesStoreRecord {
            cluster_id: cluster.cluster_id.clone(),
            epoch,
            awaited: awaited.iter().take(FILES_AWAITED_MAX).cloned().collect(),
            awaited_until_ms: self.now_ms.saturating_add(cluster.ceiling_ms()),
            ..earlier
        };
        self.put_store(url, &store);
        Ok(Outcome::Updated(true))
    }

    pub(super) fn note_if_late(&self, store: &mut FilesStoreRecord) {
        if self.format_level >= FORMAT_LEVEL_LATE_HOMES && store.is_settled(self.now_ms) {
            store.late_index = self.at.index;
        }
    }

    /// Handles a repeated take-over, which accepts newly known drones and gives up those that are gone.
    pub(super) fn await_again(
        &mut self,
        url: &str,
        mut store: FilesStoreRecord,
        awaited: &[String],
    ) -> Result<Outcome, StateError> {
        if self.format_level < FORMAT_LEVEL_LATE_HOMES || awaited.is_empty() {
            return Ok(Outcome::Updated(false));
        }
        self.note_if_late(&mut store);
        let named: BTreeSet<&String> = awaited.iter().take(FILES_AWAITED_MAX).collect();
        if store.awaited.iter().any(|data_id| !named.contains(data_id)) {
            store.given_up_by = Some(store.cluster_id.clone());
        }
        store.awaited = named.into_iter().cloned().collect();
        store.awaited_until_ms = self.now_ms.saturating_add(self.cluster()?.ceiling_ms());
        self.put_store(url, &store);
        Ok(Outcome::Updated(true))
    }

    /// Stops waiting for a drone's data directory to bring files from an earlier epoch.
    pub(crate) fn stop_awaiting(&mut self, drone: &DroneRecord, why: Departure) -> Result<(), StateError> {
        if self.format_level < FORMAT_LEVEL_LATE_HOMES {
            return Ok(());
        }
        let Some(data_id) = &drone.data_id else { return Ok(()) };
        let cluster_id = self.cluster()?.cluster_id.clone();
        for (url, mut store) in self.view().files_stores()? {
            // After a restore, the declaration may come before the take-over.
            let is_to_be_taken =
                store.cluster_id != cluster_id && drone.scheduling().condition.files_store() == Some(&url);
            if is_to_be_taken || (why == Departure::DeclaredLost && store.awaited.contains(data_id)) {
                store.awaited.retain(|awaited| awaited != data_id);
                store.given_up_by = Some(cluster_id.clone());
                self.put_store(&url, &store);
            }
        }
        Ok(())
    }
}
