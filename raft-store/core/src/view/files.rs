//! The records of keys' files and of their stores.

use super::{Demand, FilesNeed, Need, View, is_eligible, read};
use crate::codec::{FORMAT_LEVEL_FILES, FORMAT_LEVEL_LATE_HOMES, FORMAT_LEVEL_UNSAVED_MOVES, decode};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::FILES_STORES_MAX;
use crate::outcome::Refusal;
use crate::records::{BackendRecord, BackupsRecord, DroneRecord, FilesStoreRecord};
use holdfast_types::files::{
    FilesConfig, FilesRecord, Handover, Home, HomeState, OnLoss, SaveFormat, SaveProblemKind, StartScope,
    Usage,
};
use holdfast_types::{KeyConfig, Labels};

/// What a start asks for.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    pub cluster: &'a str,
    pub pool: &'a str,
    pub labels: &'a Labels,
    pub files: Option<&'a FilesConfig>,
    pub demand: &'a Demand,
}

impl Wanted<'_> {
    pub(crate) fn fits(&self, drone: &DroneRecord) -> bool {
        drone.cluster == self.cluster && drone.pool == self.pool && drone.offer.has(self.labels)
    }
}

pub(super) fn key_of(row: &[u8]) -> Result<KeyConfig, StateError> {
    let (namespace, name) = keys::split_pair(row).ok_or_else(|| damaged("a key of the tables of files"))?;
    Ok(KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag: String::new() })
}

impl<R: ReadState> View<R> {
    pub fn files(&self, key: &KeyConfig) -> Result<Option<FilesRecord>, StateError> {
        read(&self.0, Table::Files, &keys::pair(&key.namespace, &key.name))
    }

    /// Up to `limit` records with `start <= row < end`, where a row is a [`keys::pair`].
    pub fn files_from(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(KeyConfig, FilesRecord)>, StateError> {
        let rows = self.0.scan(Table::Files, start, end, limit)?;
        rows.iter().map(|(row, record)| Ok((key_of(row)?, decode(record)?))).collect()
    }

    /// Up to `limit` keys that are open or damaged, with the data ids of their homes: of one home, or of all.
    pub fn unsaved_files(
        &self,
        data_id: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, KeyConfig)>, StateError> {
        let start = data_id.map(|id| keys::pair(id, "")).unwrap_or_default();
        let end = data_id.map(|id| [id.as_bytes(), &[1]].concat());
        let rows = self.0.scan(Table::FilesHomes, &start, end.as_deref(), limit)?;
        let split = |row: &[u8]| {
            let (home, key) = keys::split_pair(row).ok_or_else(|| damaged("an entry of files_homes"))?;
            Ok((home.to_owned(), key_of(key.as_bytes())?))
        };
        rows.iter().map(|(row, _)| split(row)).collect()
    }

    /// Up to `limit` keys of a store whose collection is due, the earliest first.
    pub fn due_collections(
        &self,
        store: &str,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let start = keys::collection(store, 0, &[]);
        let end = keys::collection(store, now_ms.saturating_add(1), &[]);
        let rows = self.0.scan(Table::FilesCollections, &start, Some(&end), limit)?;
        rows.iter().map(|(row, _)| key_of(row.get(start.len()..).unwrap_or_default())).collect()
    }

    pub fn backups(&self) -> Result<BackupsRecord, StateError> {
        Ok(read(&self.0, Table::Meta, keys::BACKUPS)?.unwrap_or_default())
    }

    pub fn files_store(&self, url: &str) -> Result<Option<FilesStoreRecord>, StateError> {
        read(&self.0, Table::FilesStores, url.as_bytes())
    }

    /// Every store that this cluster, or the one of its backup, has owned.
    pub fn files_stores(&self) -> Result<Vec<(String, FilesStoreRecord)>, StateError> {
        self.named_rows(Table::FilesStores, FILES_STORES_MAX)
    }

    /// The record of a store, unless it came with a backup and has not been taken over.
    pub fn owned_files_store(&self, url: &str) -> Result<Option<FilesStoreRecord>, StateError> {
        let cluster_id = self.cluster()?.map(|cluster| cluster.cluster_id);
        Ok(self.files_store(url)?.filter(|store| Some(&store.cluster_id) == cluster_id.as_ref()))
    }

    /// The drone of a home, if it still runs on that data directory.
    pub fn home_drone(&self, home: &Home) -> Result<Option<(i32, DroneRecord)>, StateError> {
        let drone = self.drone_by_name(&home.cluster, &home.drone)?;
        Ok(drone.filter(|(_, drone)| drone.data_id.as_ref() == Some(&home.data_id)))
    }

    pub fn home_state(
        &self,
        record: &FilesRecord,
        ttl_ms: u64,
        now_ms: u64,
    ) -> Result<HomeState, StateError> {
        let Some(home) = &record.home else { return Ok(HomeState::Gone) };
        let lost = self.lost_drone(&home.cluster, &home.drone)?.filter(|lost| lost.at_ms >= home.since_ms);
        // A drone that was declared lost may have been restarted since, with its files or without.
        let has_returned = |drone: &DroneRecord| {
            !record.has_save_problem(SaveProblemKind::Missing)
                && lost.as_ref().is_some_and(|lost| !lost.names(&drone.incarnation))
        };
        let is_present = |drone: &DroneRecord| {
            // One that was restarted without the store can neither start the key nor close the record.
            let at_ms =
                if self.can_save(drone, record)? { drone.heard_at_ms() } else { drone.registered_at_ms };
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

    /// Whether a drone uses the record's store, or an earlier store of this cluster, as it does after a move
    /// until it is switched over.
    fn can_save(&self, drone: &DroneRecord, record: &FilesRecord) -> Result<bool, StateError> {
        let Some(url) = drone.scheduling().condition.files_store() else { return Ok(false) };
        Ok(url == record.store
            || (self.format_level()? >= FORMAT_LEVEL_UNSAVED_MOVES
                && self.owned_files_store(url)?.is_some_and(|store| store.epoch < record.generation.epoch)))
    }

    /// The token under which a drone is to restore the files of a free key: that of a pause once they are
    /// saved, or that of an undo.
    pub fn restoring_token(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<u64>, StateError> {
        let closed = self.files(key)?.filter(|record| !record.is_open);
        match closed.and_then(|record| record.checkpoints.paused_by(now_ms)) {
            Some(token) => Ok(Some(token)),
            None => Ok(self.due_undo(key, now_ms)?.map(|undo| undo.token)),
        }
    }

    /// Adds the needs of the key's files, if any. Returns [`Refusal::FilesUnavailable`] if no drone will do.
    pub fn need_files(
        &self,
        key: &KeyConfig,
        need: &mut Need,
        wanted: Wanted<'_>,
        now_ms: u64,
    ) -> Result<Option<Refusal>, StateError> {
        let Some(config) = wanted.files else { return Ok(None) };
        if self.format_level()? < FORMAT_LEVEL_FILES {
            return Ok(Some(Refusal::LevelTooLow));
        }
        need.start.files = Some(config.clone());
        let on_loss = config.on_loss;
        let record = self.files(key)?;
        if !need.start.suspects.is_empty()
            && let Some(previous) = need.start.previous.as_ref()
            && self.backend(previous)?.map(|backend| backend.token)
                != record.as_ref().map(|it| it.generation.token)
        {
            // That start never got its files, which says nothing about the program on its drone.
            need.start.suspects.pop();
        }
        if record.as_ref().is_some_and(|record| record.checkpoints.paused_by(now_ms).is_some()) {
            let cause = "an earlier save is being restored".to_owned();
            return Ok(Some(Refusal::FilesUnavailable { cause, is_brief: true }));
        }
        let format = record.as_ref().map_or(SaveFormat::V1, |it| it.format).max(config.needed_format());
        let Some(record) = record.filter(|record| !record.is_deleted()) else {
            let may_have_newer_saves = self.files_stores()?.iter().any(|(_, store)| store.epoch > 1);
            need.files = Some(FilesNeed { format, may_have_newer_saves, ..FilesNeed::default() });
            return Ok(None);
        };
        let Some(store) = self.owned_files_store(&record.store)? else {
            let cause =
                format!("{} belongs to another cluster; see `holdfast files take-over`", record.store);
            return Ok(Some(Refusal::FilesUnavailable { cause, is_brief: false }));
        };
        let is_overdue = store.handover(now_ms, self.format_level()?, None) == Handover::Overdue;
        if is_overdue && on_loss == OnLoss::Wait && !record.is_current(store.epoch) {
            let cause = "they may be on a drone that has not reported since the take-over, and the key waits for it; see \
                `holdfast cluster status`";
            return Ok(Some(Refusal::FilesUnavailable { cause: cause.to_owned(), is_brief: false }));
        }
        if let Some(refusal) = self.held_back_by_deploy(key, &record, need, now_ms)? {
            return Ok(Some(refusal));
        }
        let home = record.home.as_ref().map(|home| self.home_drone(home)).transpose()?.flatten();
        let files = FilesNeed {
            store: Some(record.store.clone()),
            home: home.as_ref().map(|(id, _)| *id),
            is_only_at_home: false,
            format,
            may_have_newer_saves: !record.is_current(store.epoch),
            size: record.head.as_ref().map(Usage::of_save).unwrap_or_default(),
        };
        need.files = Some(files.clone());
        let can_start = home.as_ref().is_some_and(|(id, drone)| {
            wanted.fits(drone)
                && need
                    .rank(*id, drone, now_ms)
                    .and(is_eligible(drone, now_ms, wanted.demand, None))
                    .is_some()
        });
        let has_failed = files.home.is_some() && need.start.failed_on.last() == files.home.as_ref();
        let state = self.home_state(&record, wanted.demand.lease().expiry_ms, now_ms)?;
        let start_scope = record.start_scope(on_loss, state, can_start, has_failed);
        need.files = Some(FilesNeed { is_only_at_home: start_scope == StartScope::OnlyAtHome, ..files });
        // Only a drone can see whether the store has outdated a record from a backup. If it has not, the start fails there.
        let is_unavailable = start_scope == StartScope::Unavailable && record.is_current(store.epoch);
        Ok(is_unavailable.then(|| unavailable(&record, on_loss, state)))
    }

    /// Whether a backend may have failed for want of its files, and not by a fault of its program.
    pub(crate) fn lacked_files(
        &self,
        backend: &BackendRecord,
        drone: &DroneRecord,
    ) -> Result<bool, StateError> {
        if backend.was_ready() || backend.start.as_ref().is_none_or(|start| start.files.is_none()) {
            return Ok(false);
        }
        let record = self.files(&backend.key)?.unwrap_or_default();
        if record.generation.token == backend.token && !record.needs_marker {
            return Ok(false);
        }
        let lacks_store = drone.scheduling().condition.files.as_ref().is_some_and(|it| it.problem.is_some());
        let is_elsewhere = record.is_open && !drone.data_id.as_ref().is_some_and(|id| record.is_open_at(id));
        let store = drone.scheduling().condition.files_store().map(|url| self.owned_files_store(url));
        let awaits_home = self.format_level()? >= FORMAT_LEVEL_LATE_HOMES
            && store.transpose()?.flatten().is_some_and(|it| it.epoch > 1 && !record.is_current(it.epoch));
        Ok(lacks_store || is_elsewhere || awaits_home || record.is_damaged || record.needs_marker)
    }

    /// Whether a key may be waiting for this drone, so that an operator may still have to declare it lost.
    pub(crate) fn is_awaited_home(&self, drone: &DroneRecord) -> Result<bool, StateError> {
        let Some(data_id) = &drone.data_id else { return Ok(false) };
        let is_awaited_by_store = self.format_level()? >= FORMAT_LEVEL_LATE_HOMES
            && self.files_stores()?.iter().any(|(_, store)| store.awaited.contains(data_id));
        Ok(is_awaited_by_store
            || (!self.is_declared_lost(drone)? && !self.unsaved_files(Some(data_id), 1)?.is_empty()))
    }

    /// Whether an operator has declared the drone lost, and it has not been restarted since.
    pub fn is_declared_lost(&self, drone: &DroneRecord) -> Result<bool, StateError> {
        Ok(self.lost_drone(&drone.cluster, &drone.name)?.is_some_and(|lost| lost.names(&drone.incarnation)))
    }
}

fn unavailable(record: &FilesRecord, on_loss: OnLoss, state: HomeState) -> Refusal {
    let drone = record.home.as_ref().map_or("", |home| &home.drone);
    let restore = "`holdfast files restore` goes on from the last save";
    let (why, is_brief) = match &record.save_problem {
        _ if state != HomeState::Present => {
            (format!("is lost; the key waits for it, and `holdfast drones lost {drone}` or {restore}"), false)
        }
        Some(save_problem) if save_problem.kind == SaveProblemKind::Pending => {
            (format!("is still saving them: {}", save_problem.message), true)
        }
        // Declaring a drone lost that lives could give each of its other keys a second backend.
        Some(save_problem) => {
            (format!("can neither start the key nor save them: {}; {restore}", save_problem.message), false)
        }
        None if on_loss == OnLoss::Wait => ("has not saved them yet".to_owned(), true),
        None => ("has not saved them yet, and is not counted as lost yet".to_owned(), true),
    };
    Refusal::FilesUnavailable { cause: format!("they are on drone {drone}, which {why}"), is_brief }
}
