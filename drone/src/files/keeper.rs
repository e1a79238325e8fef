//! The state that all keys' file tasks share: per-key state, the controller link, the store and limits.

use super::checkouts::Checkouts;
use super::code_pieces::PartialObjects;
use super::health::{StoreClaim, StoreHealth};
use super::link::ControllerLink;
use super::running_jobs::RunningJobs;
use super::settings::FilesSettings;
use super::slot::KeySlot;
use super::usage_watch::Room;
use super::working_copies::WorkingCopies;
use crate::disk::data_dir::{BackendsDir, DataDir};
use futures::future::{BoxFuture, Shared};
use holdfast_agent::Boot;
use holdfast_agent::files::{Failure, Logged, Result, Tenant, WorkingCopy};
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_record::{FilesChange, Generation, SaveId, SaveKind, Verdict};
use holdfast_api::files_socket::{FilesFailure, FilesQuery, FilesReply, Numbered};
use holdfast_api::time::WallTime;
use holdfast_api::{DroneCondition, KeyConfig};
use holdfast_files::{KeyStore, NewSave, Progress, Shares, WatchPool};
use holdfast_types::files::Code;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Limit on concurrent large final saves, and separately on large downloads. Small transfers are exempt.
const BULK_TRANSFERS_MAX: usize = 12;
/// Limit on concurrent jobs from the controllers. Further jobs fail.
const JOBS_MAX: usize = 256;
const SAVE_JOBS_MAX: usize = 4_096;
const STOP_SECONDS: [f64; 10] = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 1.0, 2.0];

pub struct FilesKeeper {
    pub(super) settings: FilesSettings,
    pub(super) boot: Boot,
    pub(super) link: ControllerLink,
    pub(super) health: StoreHealth,
    pub(super) copies: Arc<WorkingCopies>,
    pub(super) slots: Mutex<HashMap<KeyConfig, Arc<KeySlot>>>,
    /// Cancelled, as a signal, once the working copies on disk are registered in `slots`.
    pub(super) loaded: CancellationToken,
    /// The keys whose working copies earlier drones left open, by backend id.
    pub(super) left_open: Mutex<HashMap<String, KeyConfig>>,
    /// The number of tasks that supervise an adopted backend or kill a leftover one, by backend id.
    pub(super) watches: Mutex<HashMap<String, usize>>,
    pub(super) inotify: WatchPool,
    pub(super) needs_sync: Notify,
    pub(super) needs_flush: AtomicBool,
    pub(super) room: Room,
    pub(super) bulk_saves: Shares,
    pub(super) bulk_downloads: Shares,
    pub(super) job_permits: Arc<Semaphore>,
    pub(super) save_job_permits: Arc<Semaphore>,
    pub(super) running_jobs: RunningJobs,
    /// The task that re-uploads saves that the store has lost. It outlives the job that started it.
    pub(super) rescue: tokio::sync::Mutex<Option<tokio::task::JoinHandle<Result<()>>>>,
    pub(super) counters: FilesCounters,
    pub(super) stop_seconds: Histogram,
    /// Spawns tasks from destructors, where `tokio::spawn` could panic while the drone exits.
    pub(super) tasks: Handle,
    pub(super) backends: BackendsDir,
    pub(super) checkouts: Arc<Checkouts>,
    pub(super) code_downloads: Mutex<HashMap<Code, CodeDownload>>,
    pub(super) relayed_objects: Mutex<PartialObjects>,
}

pub(super) struct CodeDownload {
    pub(super) progress: Progress,
    /// Resolves to the code's directory or an error message.
    pub(super) result: Shared<BoxFuture<'static, std::result::Result<PathBuf, String>>>,
}

#[derive(Default)]
pub(super) struct FilesCounters {
    pub(super) saves: Counter,
    pub(super) save_failures: Counter,
    pub(super) downloads: Counter,
    pub(super) download_failures: Counter,
}

impl FilesKeeper {
    /// Creates the keeper, and adds the store to the `condition` that the drone reports. Does no IO.
    pub(super) fn new(
        settings: FilesSettings,
        data_dir: &DataDir,
        boot: Boot,
        condition: watch::Sender<DroneCondition>,
    ) -> Self {
        let copies = Arc::new(WorkingCopies::new(data_dir.path(), settings.store.url()));
        Self {
            health: StoreHealth::new(settings.store.clone(), boot.data_id.clone(), condition),
            checkouts: Arc::new(Checkouts::new(Arc::clone(&copies), data_dir.backends())),
            code_downloads: Mutex::default(),
            relayed_objects: Mutex::default(),
            copies,
            settings,
            boot,
            link: ControllerLink::default(),
            slots: Mutex::default(),
            loaded: CancellationToken::new(),
            left_open: Mutex::default(),
            watches: Mutex::default(),
            inotify: WatchPool::from_kernel_limits(),
            needs_sync: Notify::new(),
            needs_flush: AtomicBool::new(false),
            room: Room::default(),
            rescue: Default::default(),
            bulk_saves: Shares::new(BULK_TRANSFERS_MAX),
            bulk_downloads: Shares::new(BULK_TRANSFERS_MAX),
            job_permits: Arc::new(Semaphore::new(JOBS_MAX)),
            save_job_permits: Arc::new(Semaphore::new(SAVE_JOBS_MAX)),
            running_jobs: RunningJobs::default(),
            counters: FilesCounters::default(),
            stop_seconds: Histogram::new(STOP_SECONDS),
            tasks: Handle::current(),
            backends: data_dir.backends(),
        }
    }

    pub(super) fn slot(&self, key: &KeyConfig) -> Arc<KeySlot> {
        let key = KeyConfig { tag: String::new(), ..key.clone() };
        let new = |key: &KeyConfig| {
            Arc::new(KeySlot::new(key.clone(), Arc::clone(&self.copies), self.boot.clone()))
        };
        Arc::clone(self.slots.lock().entry(key).or_insert_with_key(new))
    }

    pub(super) fn slots_where(&self, wanted: impl Fn(&WorkingCopy) -> bool) -> Vec<Arc<KeySlot>> {
        self.slots.lock().values().filter(|slot| wanted(&slot.working_copy.lock())).cloned().collect()
    }

    /// Returns true if a task of this process supervises the backend that uses `copy`.
    pub(super) fn is_watched(&self, copy: &WorkingCopy) -> bool {
        copy.backends > 0
            || copy.open_note().is_some_and(|note| self.watches.lock().contains_key(&note.backend))
    }

    pub fn begin_session(&self, sender: &mpsc::Sender<MessageFromDrone>) {
        self.link.set_session(Some(sender));
    }

    /// Fails all pending queries.
    pub fn end_session(&self) {
        self.link.set_session(None);
    }

    /// Waits until `sender`'s session is the current one, so that job results go to the session that asked.
    pub async fn wait_for_session(&self, sender: &mpsc::WeakSender<MessageFromDrone>) {
        self.link.wait_for_session(sender).await;
    }

    pub fn take_reply(&self, reply: Numbered<std::result::Result<FilesReply, FilesFailure>>) {
        self.link.take_reply(reply);
    }

    pub(super) fn store_of(&self, key: &KeyConfig) -> KeyStore {
        self.settings.store.key(&key.namespace, &key.name)
    }

    pub(super) async fn read(&self, key: &KeyConfig) -> Result<Logged> {
        self.logged(self.link.ask(FilesQuery::Read { key: key.clone() }).await?)
    }

    /// Reads a key's record before a write to its files. Fails unless this cluster owns the store.
    pub(super) async fn read_owned(&self, key: &KeyConfig) -> Result<Logged> {
        let logged = self.read(key).await?;
        if !logged.log.is_owner {
            self.health.acquire(&self.link, &logged.log, StoreClaim::IfNeverOwned).await?;
            return Err(Failure::Changed);
        }
        if logged.is_foreign {
            return Err(Failure::Other(format!(
                "they are in {}, which is not this drone's store",
                logged.record.store
            )));
        }
        if self.health.is_disowned() {
            self.health.heal(&Tenant::of(&logged.log)).await?;
        }
        Ok(logged)
    }

    pub(super) fn logged(&self, reply: FilesReply) -> Result<Logged> {
        Logged::of(reply, self.settings.store.url())
    }

    /// Proposes a change to the key's files record. Returns the record and whether the change was applied.
    pub(super) async fn propose(&self, key: &KeyConfig, epoch: u64, change: FilesChange) -> Result<Logged> {
        self.logged(self.link.ask(FilesQuery::Change { key: key.clone(), epoch, change }).await?)
    }

    /// Like [`Self::propose`], but any verdict other than `Done` becomes `Failure::Changed`.
    pub(super) async fn apply(&self, key: &KeyConfig, epoch: u64, change: FilesChange) -> Result<Logged> {
        let logged = self.propose(key, epoch, change).await?;
        if logged.log.verdict == Verdict::Done { Ok(logged) } else { Err(Failure::Changed) }
    }

    pub(super) fn new_save(
        &self,
        slot: &KeySlot,
        generation: Generation,
        kind: SaveKind,
        parent: Option<SaveId>,
    ) -> NewSave {
        let mut copy = slot.working_copy.lock();
        let now_ms = WallTime::now().wall_ms();
        let id = copy.next_save_id(generation, parent, now_ms);
        let donor = copy.backlog.donor(parent);
        NewSave { donor, ..NewSave::new(id, kind, parent, now_ms, self.settings.keep_ms) }
    }

    /// Returns a line that describes the files that slow down a running key's saves, if there are any.
    pub fn slow_files(&self, key: KeyConfig) -> Option<String> {
        let slot = self.slots.lock().get(&KeyConfig { tag: String::new(), ..key }).cloned()?;
        slot.live.lock().as_ref()?.slow_files()
    }

    /// Returns true if no working copy is waiting for a save, so that the drone may exit.
    pub fn has_saved_all(&self) -> bool {
        self.loaded.is_cancelled() && self.slots_where(WorkingCopy::awaits_save).is_empty()
    }

    pub fn measure(&self, metrics: &mut Registry, condition: &holdfast_api::FilesCondition) {
        let store = self.settings.store.stats();
        let help = "Saves of keys' files that this drone has committed";
        metrics.register("files_saves", help, self.counters.saves.clone());
        let help = "Attempts to save a key's files that have failed";
        metrics.register("files_save_failures", help, self.counters.save_failures.clone());
        let help = "Saves that this drone has downloaded";
        metrics.register("files_downloads", help, self.counters.downloads.clone());
        let help = "Downloads of a key's files that have failed";
        metrics.register("files_download_failures", help, self.counters.download_failures.clone());
        let help = "Time for which backends were stopped to capture their files";
        metrics.register("files_stop_seconds", help, self.stop_seconds.clone());
        let help = "Changes to files that only an audit or a final save has found, each of which is a bug";
        metrics.register("files_missed_changes", help, ConstCounter::new(self.inotify.missed_changes()));
        let help = "Bytes sent to the store for files";
        metrics.register("files_uploaded_bytes", help, ConstCounter::new(store.uploaded_bytes));
        let help = "Bytes received from the store for files";
        metrics.register("files_downloaded_bytes", help, ConstCounter::new(store.downloaded_bytes));
        let help = "Requests to the store for files";
        metrics.register("files_store_requests", help, ConstCounter::new(store.requests));
        let unsaved = self.slots_where(|copy| copy.is_open() && !self.is_watched(copy)).len();
        let help = "Keys whose backend has ended on this drone, and whose files are not saved yet";
        metrics.register("files_unsaved", help, ConstGauge::new(unsaved as i64));
        let help = "Unsaved copies of keys' files that are set aside for the operator";
        metrics.register("files_set_aside", help, ConstGauge::new(i64::from(condition.set_aside)));
        let help = "Whether the store for files works and belongs to this cluster";
        metrics.register("files_store_usable", help, ConstGauge::new(i64::from(condition.problem.is_none())));
    }
}
