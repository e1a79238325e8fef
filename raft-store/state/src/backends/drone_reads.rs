use super::drone_record::{DroneRecord, LostDroneRecord};
use super::eligible::Demand;
use super::limits::HEARD_REINDEX_MS;
use super::reads::BackendReads;
use super::records::BackendRecord;
use easy_ext::ext;
use holdfast_tables::{
    ConsistentState, ReadState, StateError, Table, View, damaged, each_row, follow, row_keys,
};
use holdfast_types::{DroneId, FencingToken};

/// The page size for scanning a drone's backends. It is small because most callers stop at the first.
const DRONE_BACKENDS_PER_SCAN: usize = 8;

pub type DroneRows = Vec<(DroneId, DroneRecord)>;

#[ext(DroneReads)]
pub impl<R: ReadState> View<R> {
    fn drone(&self, id: DroneId) -> Result<Option<DroneRecord>, StateError> {
        self.read(Table::Drones, &row_keys::drone(id))
    }

    /// Returns a drone that another record refers to. A missing drone means that the state is damaged.
    fn known_drone(&self, id: DroneId) -> Result<DroneRecord, StateError>
    where
        R: ConsistentState,
    {
        self.drone(id)?.ok_or_else(|| damaged(unknown_drone(id)))
    }

    fn drone_by_name(&self, cluster: &str, name: &str) -> Result<Option<(DroneId, DroneRecord)>, StateError> {
        let read_id = || {
            let row = self.0.get(Table::DroneNames, &row_keys::pair(cluster, name))?;
            row.map(|id| row_keys::split_drone(&id).ok_or_else(|| damaged("a drone name leads to no id")))
                .transpose()
        };
        follow(read_id, |id| self.drone(*id), |id| unknown_drone(*id))
    }

    fn lost_drone(&self, cluster: &str, name: &str) -> Result<Option<LostDroneRecord>, StateError> {
        self.read(Table::LostDrones, &row_keys::pair(cluster, name))
    }

    fn lost_drones(&self, limit: usize) -> Result<Vec<(Vec<u8>, LostDroneRecord)>, StateError> {
        self.records(Table::LostDrones, &[], None, limit, Ok)
    }

    fn drones(&self, after: DroneId, limit: usize) -> Result<DroneRows, StateError> {
        let id = |key: Vec<u8>| row_keys::split_drone(&key).ok_or_else(|| damaged("a drone's key"));
        self.records(Table::Drones, &row_keys::drone(DroneId(after.0.saturating_add(1))), None, limit, id)
    }

    /// Calls `look` for every drone heard from since `since_ms`, and possibly for others. A drone that sends
    /// a heartbeat during the scan may be visited twice.
    fn each_recent_drone(
        &self,
        since_ms: u64,
        mut look: impl FnMut(DroneId, DroneRecord),
    ) -> Result<(), StateError> {
        let start = row_keys::timed(since_ms.saturating_sub(HEARD_REINDEX_MS), &[]);
        each_row(&self.0, Table::DronesHeard, start, None, |entry, _| {
            let id = drone_of(Table::DronesHeard, entry)?;
            // The drone's record may have been deleted since the index row was read.
            if let Some(drone) = self.drone(id)? {
                look(id, drone);
            }
            Ok(true)
        })
    }

    /// Returns the ids and fencing tokens of up to `limit` of a drone's live backends, after the id `after`.
    fn drone_backends(
        &self,
        drone_id: DroneId,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, FencingToken)>, StateError> {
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
        drone_id: DroneId,
        mut visit: impl FnMut(BackendRecord) -> bool,
    ) -> Result<(), StateError> {
        let mut after: Option<String> = None;
        loop {
            let mut rows = self.drone_backends(drone_id, after.as_deref(), DRONE_BACKENDS_PER_SCAN)?;
            for (id, _) in &rows {
                // The backend's record may have been deleted since the index row was read.
                if self.backend(id)?.is_some_and(|backend| !visit(backend)) {
                    return Ok(());
                }
            }
            let Some((last, _)) = rows.pop() else { return Ok(()) };
            after = Some(last);
        }
    }

    /// Returns the conditions for a drone to take a key with the default ttl. `None` in an unformed cluster.
    fn demand(&self) -> Result<Option<Demand>, StateError> {
        let level = self.format_level()?;
        Ok(self.cluster()?.map(|cluster| Demand::new(cluster.lease, level)))
    }
}

fn unknown_drone(id: DroneId) -> String {
    format!("a record leads to the unknown drone {id}")
}

/// Parses the drone id from an entry `{time_ms}{drone id}` of a time index.
pub(crate) fn drone_of(table: Table, entry: &[u8]) -> Result<DroneId, StateError> {
    row_keys::split_timed(entry)
        .and_then(|(_, drone)| row_keys::split_drone(drone))
        .ok_or_else(|| damaged(format!("an entry of {}", table.name())))
}
