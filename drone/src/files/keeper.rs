//! What all operations on keys' files share, and the steps that several of them take.

use super::backlog::Backlog;
use super::copies::{Copies, NOTE, wall_ms};
use super::failure::{Failure, Result};
use super::health::{StoreHealth, Tenant};
use super::link::ControllerLink;
use super::settings::FilesSettings;
use super::slot::{KeySlot, SlotState, Turn, blocking};
use crate::data_dir::{BackendsDir, DataDir};
use crate::runtime::BackendSpec;
use holdfast_agent::Boot;
use holdfast_api::files_record::{
    Fate, FilesChange, FilesRecord, Generation, Here, Note, Save, SaveId, SaveKind, TroubleKind, Verdict,
};
use holdfast_api::files_socket::{FilesQuery, FilesReply, KeyFiles};
use holdfast_api::{DroneCondition, KeyConfig};
use holdfast_files::{KeyStore, NewSave};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Saves that run at a time. It bounds the memory of a drain.
const SAVES_MAX: usize = 8;
const DOWNLOADS_MAX: usize = 8;
/// Jobs that run at a time. One more fails.
const JOBS_MAX: usize = 256;
/// The same for jobs that wait for a save of a running backend.
const SAVE_JOBS_MAX: usize = 4_096;
const STOP_SECONDS: [f64; 10] = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 1.0, 2.0];

/// Looks after the files of all keys on this drone.
pub struct FilesKeeper {
    pub(super) settings: FilesSettings,
    pub(super) boot: Boot,
    pub(super) link: ControllerLink,
    pub(super) health: StoreHealth,
    pub(super) copies: Arc<Copies>,
    pub(super) slots: Mutex<HashMap<KeyConfig, Arc<KeySlot>>>,
    /// Is cancelled once the copies of earlier drones have their slots.
    pub(super) loaded: CancellationToken,
    /// The keys of the copies that earlier drones have left open, by backend.
    pub(super) left_open: Mutex<HashMap<String, KeyConfig>>,
    /// How many tasks watch or end each backend that is not in [`SlotState::backends`].
    pub(super) watches: Mutex<HashMap<String, usize>>,
    pub(super) needs_sync: Notify,
    pub(super) needs_flush: AtomicBool,
    pub(super) save_permits: Semaphore,
    pub(super) download_permits: Semaphore,
    pub(super) job_permits: Arc<Semaphore>,
    pub(super) save_job_permits: Arc<Semaphore>,
    pub(super) counters: FilesCounters,
    pub(super) stop_seconds: Histogram,
    /// Destructors start tasks too, which must not panic while the drone exits.
    pub(super) tasks: Handle,
    pub(super) backends: BackendsDir,
}

#[derive(Default)]
pub(super) struct FilesCounters {
    pub(super) saves: Counter,
    pub(super) save_failures: Counter,
    pub(super) downloads: Counter,
    pub(super) download_failures: Counter,
}

/// What the log says of one key.
pub(super) struct Logged {
    /// Without its keys.
    pub(super) log: FilesReply,
    pub(super) record: FilesRecord,
    pub(super) held_by: Option<u64>,
}

impl Logged {
    pub(super) fn of(mut log: FilesReply) -> Result<Self> {
        let KeyFiles { record, held_by, .. } = log.keys.pop().ok_or(Failure::Changed)?;
        Ok(Self { log, record, held_by })
    }

    pub(super) fn is_current(&self) -> bool {
        self.record.is_current(self.log.epoch)
    }

    /// Whether the record is open at that drone, and no save shows that it was closed after a backup was made.
    fn expects_copy(&self, head: Option<Save>, data_id: &str) -> bool {
        self.record.is_open_at(data_id) && !head.is_some_and(|head| head.outdates(self.record.generation))
    }
}

impl FilesKeeper {
    /// Announces the store in `condition`, and does no IO.
    pub(super) fn new(
        settings: FilesSettings,
        data_dir: &DataDir,
        boot: Boot,
        condition: watch::Sender<DroneCondition>,
    ) -> Self {
        Self {
            health: StoreHealth::new(settings.store.clone(), boot.data_id.clone(), condition),
            copies: Arc::new(Copies::new(data_dir.path(), settings.store.url())),
            settings,
            boot,
            link: ControllerLink::default(),
            slots: Mutex::default(),
            loaded: CancellationToken::new(),
            left_open: Mutex::default(),
            watches: Mutex::default(),
            needs_sync: Notify::new(),
            needs_flush: AtomicBool::new(false),
            save_permits: Semaphore::new(SAVES_MAX),
            download_permits: Semaphore::new(DOWNLOADS_MAX),
            job_permits: Arc::new(Semaphore::new(JOBS_MAX)),
            save_job_permits: Arc::new(Semaphore::new(SAVE_JOBS_MAX)),
            counters: FilesCounters::default(),
            stop_seconds: Histogram::new(STOP_SECONDS),
            tasks: Handle::current(),
            backends: data_dir.backends(),
        }
    }

    pub(super) fn slot(&self, key: &KeyConfig) -> Arc<KeySlot> {
        let key = KeyConfig { tag: String::new(), ..key.clone() };
        let new = |key: &KeyConfig| Arc::new(KeySlot::new(key.clone(), Arc::clone(&self.copies)));
        Arc::clone(self.slots.lock().entry(key).or_insert_with_key(new))
    }

    pub(super) fn slots_where(&self, wanted: impl Fn(&SlotState) -> bool) -> Vec<Arc<KeySlot>> {
        self.slots.lock().values().filter(|slot| wanted(&slot.state.lock())).cloned().collect()
    }

    /// Whether a task of this process will see the end of the key's backend.
    pub(super) fn is_watched(&self, state: &SlotState) -> bool {
        let open = state.note.as_ref().filter(|note| note.is_open());
        state.backends > 0 || open.is_some_and(|note| self.watches.lock().contains_key(&note.backend))
    }

    /// Whether the note's backend still has a watch or a guard.
    pub(super) async fn is_occupied(&self, slot: &KeySlot) -> io::Result<bool> {
        let is_vacant = slot.state.lock().is_vacant;
        let Some(note) = slot.note().filter(|note| note.is_open() && !is_vacant) else { return Ok(false) };
        let (dirs, backend) = (self.backends.clone(), note.backend.clone());
        let has_guard = blocking(move || {
            Ok(dirs.is_guarded(&backend) || dirs.earlier_guards.get().is_some_and(|all| all.guard(&backend)))
        });
        Ok(has_guard.await? || self.watches.lock().contains_key(&note.backend))
    }

    pub(super) fn store_of(&self, key: &KeyConfig) -> KeyStore {
        self.settings.store.key(&key.namespace, &key.name)
    }

    pub(super) async fn read(&self, key: &KeyConfig) -> Result<Logged> {
        self.logged(self.link.ask(FilesQuery::Read { key: key.clone() }).await?)
    }

    /// Reads a record in order to write to the key's files, which needs a store that this cluster owns.
    pub(super) async fn read_owned(&self, key: &KeyConfig) -> Result<Logged> {
        let logged = self.read(key).await?;
        if !logged.log.is_owner {
            self.health.acquire(&self.link, &logged.log, false).await?;
            return Err(Failure::Changed);
        }
        if self.is_foreign(&logged.record) {
            return Err(Failure::Other(format!(
                "they are in {}, which is not this drone's store",
                logged.record.store
            )));
        }
        if self.health.is_disowned() {
            self.health.heal(Tenant::of(&logged.log)).await?;
        }
        Ok(logged)
    }

    /// A key whose files were deleted in another store has no record in this one.
    pub(super) fn logged(&self, reply: FilesReply) -> Result<Logged> {
        let mut logged = Logged::of(reply)?;
        if self.is_foreign(&logged.record) && logged.record.is_deleted() {
            logged.record = FilesRecord::default();
        }
        Ok(logged)
    }

    pub(super) fn is_foreign(&self, record: &FilesRecord) -> bool {
        !record.store.is_empty() && record.store != self.settings.store.url()
    }

    /// Returns the verdict, and what the log says after the change.
    pub(super) async fn change(
        &self,
        key: &KeyConfig,
        epoch: u64,
        change: FilesChange,
    ) -> Result<(Verdict, Logged)> {
        let reply = self.link.ask(FilesQuery::Change { key: key.clone(), epoch, change }).await?;
        Ok((reply.verdict, Logged::of(reply)?))
    }

    /// As [`Self::change`], where any other verdict than `Done` means deciding again.
    pub(super) async fn apply(&self, key: &KeyConfig, epoch: u64, change: FilesChange) -> Result<Logged> {
        let (verdict, logged) = self.change(key, epoch, change).await?;
        if verdict == Verdict::Done { Ok(logged) } else { Err(Failure::Changed) }
    }

    /// The save to build on. It asks the store only if the record is not current.
    pub(super) async fn head(&self, key: &KeyConfig, logged: &Logged) -> Result<Option<Save>> {
        let mut largest = None;
        if !logged.is_current() {
            let (store, owned) =
                (self.store_of(key), self.health.check_owner(Tenant::of(&logged.log), Duration::ZERO));
            ((), largest) = tokio::try_join!(owned, self.health.request(store.largest()))?;
        }
        Ok(logged.record.head_by(logged.log.epoch, largest))
    }

    pub(super) fn here(&self) -> Here<'_> {
        Here { data_id: &self.boot.data_id, boot_id: &self.boot.id }
    }

    /// Returns `None` without a copy.
    pub(super) fn fate(&self, slot: &KeySlot, logged: &Logged, head: Option<Save>) -> Option<Fate> {
        let note = slot.note()?;
        Some(match self.is_foreign(&logged.record) {
            true if note.is_open() => Fate::Unsaved,
            true => Fate::Outdated,
            false => note.facts.fate(&logged.record, head, logged.log.epoch, self.here()),
        })
    }

    /// Moves away a copy that cannot be used, and tells the log if the record's files are not here. That comes before any download,
    /// which could otherwise pass for those files. Returns the fate of the copy that is left, if one is.
    pub(super) async fn judge(
        &self,
        turn: &Turn,
        logged: &Logged,
        head: Option<Save>,
    ) -> Result<Option<Fate>> {
        let mut fate = self.fate(&turn.slot, logged, head);
        let is_torn = turn.slot.note().is_some_and(|note| note.facts.needs_comparison(head, self.here()));
        if is_torn && !logged.is_current() && !self.is_foreign(&logged.record) {
            // After a take-over only this drone knows that the key ran here last. As its home, it can report the loss.
            turn.slot.state.lock().may_be_open = true;
            self.apply(&turn.slot.key, logged.log.epoch, FilesChange::Reopen { head }).await?;
            return Err(Failure::Changed);
        }
        if let Some(useless) = fate.take_if(|fate| matches!(fate, Fate::Outdated | Fate::Unsaved)) {
            *turn.slot.upload.lock().await = None;
            turn.slot.state.lock().backlog = Backlog::default();
            turn.on_disk(move |slot| slot.give_up(useless == Fate::Unsaved)).await?;
        }
        if fate != Some(Fate::Home)
            && logged.expects_copy(head, &self.boot.data_id)
            && !self.is_foreign(&logged.record)
        {
            let why = "the drone has no usable copy of the files".to_owned();
            self.report(&turn.slot.key, logged, TroubleKind::Missing, why).await?;
        }
        Ok(fate)
    }

    pub(super) async fn report(
        &self,
        key: &KeyConfig,
        logged: &Logged,
        kind: TroubleKind,
        message: String,
    ) -> Result<()> {
        if !logged.record.has_trouble(kind) {
            let trouble = FilesChange::Trouble { generation: logged.record.generation, kind, message };
            self.apply(key, logged.log.epoch, trouble).await?;
        }
        Ok(())
    }

    /// Names a save so that it comes after its parent, and after every earlier attempt, which may still reach the store.
    pub(super) fn new_save(
        &self,
        slot: &KeySlot,
        generation: Generation,
        kind: SaveKind,
        parent: Option<SaveId>,
    ) -> NewSave {
        let (mut state, now_ms) = (slot.state.lock(), wall_ms());
        let previous =
            [state.last_attempt, parent].into_iter().flatten().filter(|id| id.generation == generation);
        let id = SaveId::next(generation, previous.max(), now_ms);
        state.last_attempt = Some(id);
        let donor = state.backlog.donor(parent);
        NewSave {
            id,
            kind,
            parent,
            donor,
            logged_head: None,
            reuses: true,
            now_ms,
            keep_ms: self.settings.keep_ms,
        }
    }

    /// Writes the note of a usable copy. `backend` is the one that is about to get it.
    pub(super) async fn note(
        &self,
        turn: &Turn,
        base: Option<SaveId>,
        opened: Option<Generation>,
        backend: Option<&BackendSpec>,
    ) -> io::Result<()> {
        let backend =
            backend.map(|spec| (spec.id.clone(), spec.files_config.unwrap_or_default().every_seconds));
        let boot_id = self.boot.id.clone();
        let write = move |slot: &KeySlot| {
            slot.change_note(|note| {
                note.facts = Note { base, opened, boot_id, ..note.facts.clone() };
                if let Some((backend, every_seconds)) = backend {
                    note.lend_to(backend, every_seconds);
                }
                true
            })
        };
        turn.on_disk(write).await
    }

    /// Evicts closed copies, the least recently used first, until so many more bytes leave the disk enough room.
    /// Returns whether it was short.
    pub(super) async fn make_room(&self, bytes: u64) -> io::Result<bool> {
        let copies = Arc::clone(&self.copies);
        if !blocking(move || copies.is_short(bytes)).await? {
            return Ok(false);
        }
        // If the store was emptied, the closed copies are all that is left.
        let (copies, is_cache) = (Arc::clone(&self.copies), !self.health.is_disowned());
        let mut slots = self.slots_where(|state| is_cache && state.note.is_some() && !state.is_open());
        blocking(move || {
            slots.sort_by_cached_key(|slot| slot.dir.join(NOTE).metadata().and_then(|it| it.modified()).ok());
            // One copy that cannot be deleted must not keep the others. The regular purge logs the failure.
            let _ = copies.purge();
            for slot in slots {
                if copies.is_short(bytes)? && slot.evict().unwrap_or(false) {
                    let _ = copies.purge();
                }
            }
            Ok(true)
        })
        .await
    }

    /// Whether a stopping drone has nothing more to wait for.
    pub fn has_saved_all(&self) -> bool {
        self.loaded.is_cancelled()
            && self.slots_where(|state| state.is_open() && state.exceeded.is_none()).is_empty()
    }

    /// Adds the metrics of files to a scrape.
    pub fn measure(&self, metrics: &mut Registry, condition: &holdfast_api::FilesCondition) {
        let (counters, store) = (&self.counters, self.settings.store.stats());
        metrics.register(
            "files_saves",
            "Saves of keys' files that this drone has committed",
            counters.saves.clone(),
        );
        let help = "Attempts to save a key's files that have failed";
        metrics.register("files_save_failures", help, counters.save_failures.clone());
        metrics.register(
            "files_downloads",
            "Saves that this drone has downloaded",
            counters.downloads.clone(),
        );
        let help = "Downloads of a key's files that have failed";
        metrics.register("files_download_failures", help, counters.download_failures.clone());
        let help = "Time for which backends were stopped to capture their files";
        metrics.register("files_stop_seconds", help, self.stop_seconds.clone());
        let help = "Bytes sent to the store for files";
        metrics.register("files_uploaded_bytes", help, ConstCounter::new(store.uploaded_bytes));
        let help = "Bytes received from the store for files";
        metrics.register("files_downloaded_bytes", help, ConstCounter::new(store.downloaded_bytes));
        metrics.register(
            "files_store_requests",
            "Requests to the store for files",
            ConstCounter::new(store.requests),
        );
        let unsaved = self.slots_where(|state| state.is_open() && !self.is_watched(state)).len();
        let help = "Keys whose backend has ended on this drone, and whose files are not saved yet";
        metrics.register("files_unsaved", help, ConstGauge::new(unsaved as i64));
        let help = "Unsaved copies of keys' files that are set aside for the operator";
        metrics.register("files_set_aside", help, ConstGauge::new(i64::from(condition.set_aside)));
        let help = "Whether the store for files works and belongs to this cluster";
        metrics.register("files_store_usable", help, ConstGauge::new(i64::from(condition.problem.is_none())));
    }
}
