//! Reads of drones.

use super::drone_record::{DroneRecord, LostDroneRecord};
use super::eligible::Demand;
use super::limits::HEARD_REINDEX_MS;
use super::reads::BackendReads;
use super::records::BackendRecord;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, each_row, row_keys};

/// Backends of a drone that one scan reads. Most callers stop at the first.
const DRONE_BACKENDS_PER_SCAN: usize = 8;

#[ext(DroneReads)]
pub impl<R: ReadState> View<R> {
    fn drone(&self, id: i32) -> Result<Option<DroneRecord>, StateError> {
        self.read(Table::Drones, &row_keys::drone(id))
    }

    /// A drone that another record leads to.
    fn known_drone(&self, id: i32) -> Result<DroneRecord, StateError> {
        self.drone(id)?.ok_or_else(|| damaged(format!("a record leads to the unknown drone {id}")))
    }

    fn drone_by_name(&self, cluster: &str, name: &str) -> Result<Option<(i32, DroneRecord)>, StateError> {
        let Some(id) = self.0.get(Table::DroneNames, &row_keys::pair(cluster, name))? else {
            return Ok(None);
        };
        let id = row_keys::split_drone(&id).ok_or_else(|| damaged("a drone name leads to no id"))?;
        Ok(Some((id, self.known_drone(id)?)))
    }

    /// `None` unless a drone of that name was ever declared lost.
    fn lost_drone(&self, cluster: &str, name: &str) -> Result<Option<LostDroneRecord>, StateError> {
        self.read(Table::LostDrones, &row_keys::pair(cluster, name))
    }

    /// Up to `limit` records of lost drones, with their keys in the table.
    fn lost_drones(&self, limit: usize) -> Result<Vec<(Vec<u8>, LostDroneRecord)>, StateError> {
        let rows = self.0.scan(Table::LostDrones, &[], None, limit)?;
        rows.into_iter().map(|(key, record)| Ok((key, decode(&record)?))).collect()
    }

    /// Drones with ids above `after`.
    fn drones(&self, after: i32, limit: usize) -> Result<Vec<(i32, DroneRecord)>, StateError> {
        let rows = self.0.scan(Table::Drones, &row_keys::drone(after.saturating_add(1)), None, limit)?;
        rows.into_iter()
            .map(|(key, value)| {
                let id = row_keys::split_drone(&key).ok_or_else(|| damaged("a drone's key"))?;
                Ok((id, decode(&value)?))
            })
            .collect()
    }

    /// Calls `look` for every drone that was heard of since `since_ms`, and for some that were not. A drone that sends a
    /// heartbeat meanwhile may come twice.
    fn each_drone_heard(
        &self,
        since_ms: u64,
        mut look: impl FnMut(i32, DroneRecord),
    ) -> Result<(), StateError> {
        let start = row_keys::timed(since_ms.saturating_sub(HEARD_REINDEX_MS), &[]);
        each_row(&self.0, Table::DronesHeard, start, None, |entry, _| {
            let id = drone_of(Table::DronesHeard, entry)?;
            // It may have been swept since the row was read.
            if let Some(drone) = self.drone(id)? {
                look(id, drone);
            }
            Ok(true)
        })
    }

    /// Up to `limit` backends of a drone that have not terminated, with their tokens, after the id `after`.
    fn drone_backends(
        &self,
        drone_id: i32,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, u64)>, StateError> {
        let start = match after {
            Some(id) => row_keys::after(row_keys::drone_backend(drone_id, id)),
            None => row_keys::drone(drone_id),
        };
        let rows =
            self.0.scan(Table::DroneBackends, &start, Some(&row_keys::after_drone(drone_id)), limit)?;
        rows.into_iter()
            .map(|(key, token)| {
                let id = row_keys::split_drone_backend(&key).map(str::to_owned);
                id.zip(row_keys::split_token(&token)).ok_or_else(|| damaged("an entry of drone_backends"))
            })
            .collect()
    }

    /// Calls `visit` for the backends of a drone that have not terminated, until it returns `false`.
    fn each_drone_backend(
        &self,
        drone_id: i32,
        mut visit: impl FnMut(BackendRecord) -> bool,
    ) -> Result<(), StateError> {
        let mut after: Option<String> = None;
        loop {
            let mut rows = self.drone_backends(drone_id, after.as_deref(), DRONE_BACKENDS_PER_SCAN)?;
            for (id, _) in &rows {
                if self.backend(id)?.is_some_and(|backend| !visit(backend)) {
                    return Ok(());
                }
            }
            let Some((last, _)) = rows.pop() else { return Ok(()) };
            after = Some(last);
        }
    }

    /// What a key with the cluster's timeline demands; `None` until the cluster is formed.
    fn demand(&self) -> Result<Option<Demand>, StateError> {
        let level = self.format_level()?;
        Ok(self.cluster()?.map(|cluster| Demand::new(cluster.lease, level)))
    }
}

/// The drone in an entry `{time_ms}{drone id}` of a time index.
pub(crate) fn drone_of(table: Table, entry: &[u8]) -> Result<i32, StateError> {
    row_keys::split_timed(entry)
        .and_then(|(_, drone)| row_keys::split_drone(drone))
        .ok_or_else(|| damaged(format!("an entry of {}", table.name())))
}
