use super::limits::FILES_STORES_MAX;
use super::records::FilesStoreRecord;
use crate::backends::{BackendRecord, DroneReads, DroneRecord};
use easy_ext::ext;
use holdfast_tables::old_levels::{FORMAT_LEVEL_LATE_HOMES, FORMAT_LEVEL_UNSAVED_MOVES};
use holdfast_tables::{ReadState, StateError, Table, View, damaged, key_of, row_keys};
use holdfast_types::files::{FilesRecord, Home, HomeState, SaveProblemKind};
use holdfast_types::{DroneId, KeyConfig};

#[ext(FileReads)]
pub impl<R: ReadState> View<R> {
    fn files(&self, key: &KeyConfig) -> Result<Option<FilesRecord>, StateError> {
        self.read(Table::Files, &row_keys::key(key.as_name()))
    }

    /// Returns up to `limit` files records in `start..end`. The bounds are
    /// [`holdfast_tables::row_keys::key`]s.
    fn files_from(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(KeyConfig, FilesRecord)>, StateError> {
        self.records(Table::Files, start, end, limit, key_of)
    }

    /// Returns up to `limit` keys with unsaved or damaged files, each with the data id of the drone that has
    /// them. If `data_id` is given, returns only that drone's keys.
    fn unsaved_files(
        &self,
        data_id: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, KeyConfig)>, StateError> {
        let start = data_id.map(|id| row_keys::pair(id, "")).unwrap_or_default();
        let end = data_id.map(|id| [id.as_bytes(), &[1]].concat());
        let rows = self.0.scan(Table::FilesHomes, &start, end.as_deref(), limit)?;
        let split = |row: &[u8]| {
            let (home, key) = row_keys::split_pair(row).ok_or_else(|| damaged("an entry of files_homes"))?;
            Ok((home.to_owned(), key_of(key)?))
        };
        rows.iter().map(|(row, _)| split(row)).collect()
    }

    /// Returns up to `limit` keys of a store whose garbage collection is due, earliest first.
    fn due_collections(&self, store: &str, now_ms: u64, limit: usize) -> Result<Vec<KeyConfig>, StateError> {
        let start = row_keys::collection(store, 0, &[]);
        let end = row_keys::collection(store, now_ms.saturating_add(1), &[]);
        let rows = self.0.scan(Table::FilesCollections, &start, Some(&end), limit)?;
        rows.iter().map(|(row, _)| key_of(row.get(start.len()..).unwrap_or_default())).collect()
    }

    fn files_store(&self, url: &str) -> Result<Option<FilesStoreRecord>, StateError> {
        self.read(Table::FilesStores, url.as_bytes())
    }

    /// Returns every store that this cluster has owned, or the cluster that it was restored from.
    fn files_stores(&self) -> Result<Vec<(String, FilesStoreRecord)>, StateError> {
        self.named_rows(Table::FilesStores, FILES_STORES_MAX)
    }

    /// Returns a store's record only if this cluster owns the store. A record that was restored from a backup
    /// names the old cluster until `holdfast files take-over` has run.
    fn owned_files_store(&self, url: &str) -> Result<Option<FilesStoreRecord>, StateError> {
        let cluster_id = self.cluster()?.map(|cluster| cluster.cluster_id);
        Ok(self.files_store(url)?.filter(|store| Some(&store.cluster_id) == cluster_id.as_ref()))
    }

    /// Returns the key's home drone, which last wrote its files, if it still has the same data directory.
    fn home_drone(&self, home: &Home) -> Result<Option<(DroneId, DroneRecord)>, StateError> {
        let drone = self.drone_by_name(&home.cluster, &home.drone)?;
        Ok(drone.filter(|(_, drone)| drone.data_id.as_ref() == Some(&home.data_id)))
    }

    fn home_state(&self, record: &FilesRecord, ttl_ms: u64, now_ms: u64) -> Result<HomeState, StateError> {
        let Some(home) = &record.home else { return Ok(HomeState::Gone) };
        let lost = self.lost_drone(&home.cluster, &home.drone)?.filter(|lost| lost.at_ms >= home.since_ms);
        // A drone that was declared lost counts as back once it has restarted and still has the files.
        let has_returned = |drone: &DroneRecord| {
            !record.has_save_problem(SaveProblemKind::Missing)
                && lost.as_ref().is_some_and(|lost| !lost.names(&drone.incarnation))
        };
        let is_present = |drone: &DroneRecord| {
            // Ignore the drone's heartbeats if it does not use the key's store, as it cannot save the files.
            let at_ms =
                if can_save(self, drone, record)? { drone.heard_at_ms() } else { drone.registered_at_ms };
            Ok::<_, StateError>(now_ms.saturating_sub(at_ms) < ttl_ms)
        };
        Ok(match self.home_drone(home)? {
            drone if lost.is_some() && !drone.as_ref().is_some_and(|(_, drone)| has_returned(drone)) => {
                HomeState::Declared
            }
            Some((_, drone)) if is_present(&drone)? => HomeState::Present,
            _ => HomeState::Gone,
        })
    }

    /// Returns true if `backend` may have failed because its files were unavailable, not by its own fault.
    fn lacked_files(&self, backend: &BackendRecord, drone: &DroneRecord) -> Result<bool, StateError> {
        if backend.was_ready() || backend.start.as_ref().is_none_or(|start| start.files.is_none()) {
            return Ok(false);
        }
        let record = self.files(&backend.key)?.unwrap_or_default();
        if record.generation.token == backend.token.0 && !record.needs_marker {
            return Ok(false);
        }
        let lacks_store = drone.scheduling().condition.files.as_ref().is_some_and(|it| it.problem.is_some());
        let is_elsewhere = record.is_open && !drone.data_id.as_ref().is_some_and(|id| record.is_open_at(id));
        let store = drone.scheduling().condition.files_store().map(|url| self.owned_files_store(url));
        let awaits_home = self.format_level()? >= FORMAT_LEVEL_LATE_HOMES
            && store.transpose()?.flatten().is_some_and(|it| it.epoch > 1 && !record.is_current(it.epoch));
        Ok(lacks_store || is_elsewhere || awaits_home || record.is_damaged || record.needs_marker)
    }

    /// Returns true if a key may be blocked until `drone` saves its files, or is declared lost.
    fn is_awaited_home(&self, drone: &DroneRecord) -> Result<bool, StateError> {
        let Some(data_id) = &drone.data_id else { return Ok(false) };
        let is_awaited_by_store = self.format_level()? >= FORMAT_LEVEL_LATE_HOMES
            && self.files_stores()?.iter().any(|(_, store)| store.awaited.contains(data_id));
        Ok(is_awaited_by_store
            || (!self.is_declared_lost(drone)? && !self.unsaved_files(Some(data_id), 1)?.is_empty()))
    }

    /// Returns true if an operator declared `drone` lost, and it has not restarted since.
    fn is_declared_lost(&self, drone: &DroneRecord) -> Result<bool, StateError> {
        Ok(self.lost_drone(&drone.cluster, &drone.name)?.is_some_and(|lost| lost.names(&drone.incarnation)))
    }
}

/// Returns true if `drone` uses the store in `record`, or an older store that this cluster also owns.
fn can_save(
    view: &View<impl ReadState>,
    drone: &DroneRecord,
    record: &FilesRecord,
) -> Result<bool, StateError> {
    let Some(url) = drone.scheduling().condition.files_store() else { return Ok(false) };
    Ok(url == record.store
        || (view.format_level()? >= FORMAT_LEVEL_UNSAVED_MOVES
            && view.owned_files_store(url)?.is_some_and(|store| store.epoch < record.generation.epoch)))
}
