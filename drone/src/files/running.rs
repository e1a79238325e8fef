//! Saves the files of a running backend: at intervals, and whenever a response waits for that.
//!
//! Invariants:
//!
//! 1. A job succeeds only by a round that began after it had arrived.
//! 2. A round succeeds only if a committed save has all that the copy had when the round began.
//! 3. After any failure the next round commits a save. Until then a commit whose reply was lost may still change the head.

use super::backlog::{Backlog, LiveUpload};
use super::close::OWNER_AGE_MAX;
use super::copies::DATA;
use super::failure::{Failure, Result, repeat};
use super::health::Tenant;
use super::keeper::{FilesKeeper, Logged};
use super::slot::{KeySlot, SaverQueue, Turn};
use crate::backend_socket::SavesFiles;
use crate::data_dir::BackendsDir;
use futures::future::BoxFuture;
use holdfast_api::KeyConfig;
use holdfast_api::backoff::Backoff;
use holdfast_api::files_record::{FilesChange, Generation, Save, SaveKind, TroubleKind};
use holdfast_api::files_socket::{FilesFailure, JobResult};
use holdfast_files::{FilesError, LiveFiles, NewSave, Progress, StoppedWork, Writers};
use holdfast_guard::Stopper;
use holdfast_types::planted::{Bug, planted};
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::{debug, info, warn};

/// How soon a backend that has started on unsaved files is saved. One that keeps crashing may never reach its interval.
const UNSAVED_DELAY: Duration = Duration::from_secs(1);
const FAILURE_PAUSES: Backoff = Backoff::from_ms(50, 2_000);
/// After captures that keep failing, the backend runs so many times as long as the last one took; and less long if a response waits.
const REST_FACTOR_MAX: u32 = 32;
const ASKED_REST_FACTOR_MAX: u32 = 4;
/// How long a backend's own request waits for its saver, which starts a little after an adoption.
const SAVER_WAIT_MAX: Duration = Duration::from_secs(10);

impl SavesFiles for FilesKeeper {
    fn save_for_backend(
        self: Arc<Self>,
        key: KeyConfig,
        token: u64,
    ) -> BoxFuture<'static, std::result::Result<(), FilesFailure>> {
        Box::pin(async move {
            let saved = repeat(SAVER_WAIT_MAX, || self.save_running(&key, token)).await;
            saved.map(drop).map_err(|failure| failure.for_controller())
        })
    }
}

impl FilesKeeper {
    /// Does a `FilesJob::Save`.
    pub(super) async fn save_running(&self, key: &KeyConfig, token: u64) -> Result<Vec<Save>> {
        let (asker, result) = oneshot::channel();
        // Dropping the asker fails the job.
        let queue = self
            .slot(key)
            .state
            .lock()
            .saver
            .as_ref()
            .filter(|it| it.token == token)
            .map(|it| it.askers.clone());
        drop(queue.map(|queue| queue.send(asker)));
        Ok(result.await.map_err(|_| Failure::NotYet("that backend is not running"))??)
    }
}

/// Has the guard stop a backend.
struct Stops {
    dirs: BackendsDir,
    backend: String,
    stopper: Stopper,
    /// A write of its predecessor may still be in flight.
    has_stray_writer: bool,
    seconds: Histogram,
    /// The backend runs at least as long as it was stopped.
    next_at: Mutex<Instant>,
}

impl Writers for Stops {
    fn while_stopped(&self, work: StoppedWork<'_>) -> io::Result<()> {
        if planted(Bug::CaptureWithoutStop) {
            work(std::time::Instant::now() + holdfast_guard::STOP_MAX, Some(&BTreeSet::new()));
            return Ok(());
        }
        let (dir, began) = (self.dirs.open_dir(&self.backend)?, Instant::now());
        let result = self.stopper.while_stopped(&dir, work);
        self.seconds.observe(began.elapsed().as_secs_f64());
        *self.next_at.lock() = Instant::now() + began.elapsed();
        result
    }

    fn may_write_directly(&self) -> bool {
        self.has_stray_writer || self.stopper.may_write_directly()
    }
}

pub(super) struct Saver {
    keeper: Arc<FilesKeeper>,
    turn: Turn,
    generation: Generation,
    interval: Duration,
    stops: Arc<Stops>,
    askers: mpsc::UnboundedReceiver<oneshot::Sender<JobResult>>,
    /// Both are absent after a failure.
    files: Option<LiveFiles>,
    logged: Option<Logged>,
    /// An object of the head cannot be read.
    is_damaged: bool,
    /// A flush was requested after the last change.
    is_flushed: bool,
}

impl Saver {
    /// For the backend that the copy's note names, if that is open. `saved` is given if the copy equals the head.
    pub(super) fn new(
        keeper: &Arc<FilesKeeper>,
        turn: Turn,
        saved: Option<LiveFiles>,
        has_stray_writer: bool,
    ) -> Option<Self> {
        let note = turn.slot.note()?;
        let (generation, (sender, askers)) = (note.facts.opened?, mpsc::unbounded_channel());
        turn.slot.state.lock().saver = Some(SaverQueue { token: generation.token, askers: sender });
        let stops = Arc::new(Stops {
            dirs: keeper.backends.clone(),
            backend: note.backend,
            stopper: Stopper::default(),
            has_stray_writer,
            seconds: keeper.stop_seconds.clone(),
            next_at: Mutex::new(Instant::now()),
        });
        let (keeper, interval) = (Arc::clone(keeper), Duration::from_secs(note.every_seconds.max(1).into()));
        Some(Self {
            keeper,
            turn,
            generation,
            interval,
            stops,
            askers,
            files: saved,
            logged: None,
            is_damaged: false,
            is_flushed: false,
        })
    }

    /// Returns only if the backend's files can never be saved while it runs. It may be dropped at any time.
    pub(super) async fn run(mut self) {
        let slot = Arc::clone(&self.turn.slot);
        let (namespace, key) = (slot.key.namespace.as_str(), slot.key.name.as_str());
        let mut due = Instant::now() + if self.files.is_some() { self.interval } else { UNSAVED_DELAY };
        let (mut pauses, mut failures) = (FAILURE_PAUSES, 0u32);
        loop {
            let mut askers = Vec::new();
            let _ = timeout_at(due, self.askers.recv_many(&mut askers, usize::MAX)).await;
            let began = Instant::now();
            due = began + self.interval;
            let result = self.round(!askers.is_empty()).await;
            if planted(Bug::SaveBeginsTooEarly) {
                askers.extend(std::iter::from_fn(|| self.askers.try_recv().ok()));
            }
            for asker in askers {
                let _ = asker.send(result.as_ref().map(|()| Vec::new()).map_err(Failure::for_controller));
            }
            let mut next_at = *self.stops.next_at.lock();
            match result {
                Ok(()) => {
                    if std::mem::take(&mut failures) > 1 {
                        info!(namespace, key, "the files of its running backend are saved again");
                    }
                    pauses.reset();
                }
                Err(Failure::Outdated) => return,
                Err(failure) => {
                    (self.files, self.logged, due) = (None, None, began);
                    self.is_damaged |= failure.is_damage();
                    self.keeper.counters.save_failures.inc();
                    next_at = next_at.max(Instant::now() + pauses.next_pause());
                    if let Failure::Files(FilesError::Disk(_) | FilesError::TooLarge(_)) = failure {
                        let rest = |most: u32| {
                            Instant::now() + began.elapsed() * 2u32.saturating_pow(failures).min(most)
                        };
                        (next_at, due) = (next_at.max(rest(ASKED_REST_FACTOR_MAX)), rest(REST_FACTOR_MAX));
                    }
                    debug!(namespace, key, "a save of its running backend has failed: {failure}");
                    failures = failures.saturating_add(1);
                    // The first failure may be due to the backend's end.
                    if failures == 2 {
                        warn!(
                            namespace,
                            key,
                            "cannot save the files of its running backend, and will try again: {failure}"
                        );
                    }
                    if failures > 1 && failure.is_trouble() {
                        // The next round reports it if this one cannot.
                        let _ = self
                            .report(&failure)
                            .await
                            .inspect_err(|e| debug!(namespace, key, "not reported: {e}"));
                    }
                }
            }
            if next_at > Instant::now() {
                sleep_until(next_at).await;
            }
        }
    }

    async fn round(&mut self, is_asked: bool) -> Result<()> {
        let keeper = Arc::clone(&self.keeper);
        let slot = Arc::clone(&self.turn.slot);
        match keeper.reporting_overdue(&slot, self.upload(is_asked)).await? {
            Some(save) => {
                let parent = self.logged.as_ref().and_then(|logged| logged.record.head_id());
                let commit = FilesChange::Commit { parent, save };
                self.logged = Some(keeper.apply(&slot.key, self.generation.epoch, commit).await?);
                slot.state.lock().last_committed = Some(save.id);
                keeper.counters.saves.inc();
            }
            None if slot.state.lock().backlog.is_reported => return Err(Failure::Changed),
            None => {}
        }
        slot.state.lock().backlog = Backlog::default();
        self.is_damaged = false;
        Ok(())
    }

    /// Returns the save to commit, if anything has changed. Its parent is the head in `self.logged`.
    async fn upload(&mut self, is_asked: bool) -> Result<Option<Save>> {
        let (keeper, slot) = (&self.keeper, &self.turn.slot);
        let mut files = self.files.take().unwrap_or_else(|| LiveFiles::unsaved(&slot.dir.join(DATA)));
        let stops = Arc::clone(&self.stops);
        let (has_changed, files) =
            self.turn.on_disk(move |_| Ok((files.may_have_changed(is_asked, &*stops), files))).await?;
        if !has_changed {
            self.files = Some(files);
            // While the files change, that would cost a sync for each save.
            if !is_asked && !std::mem::replace(&mut self.is_flushed, true) {
                keeper.request_flush();
            }
            return Ok(None);
        }
        self.is_flushed = false;
        slot.join_earlier_upload().await;
        let logged = match self.logged.take() {
            Some(logged) => logged,
            None => keeper.read_owned(&slot.key).await?,
        };
        if !logged.is_current() || logged.record.generation != self.generation {
            return Err(Failure::Outdated);
        }
        let (tenant, parent) = (Tenant::of(&logged.log), logged.record.head_id());
        // While the store fails, a round costs a probe instead of a stop.
        keeper.health.heal(tenant).await?;
        // Another file system may have been mounted in a directory's place, which is cheap to find out.
        let age_max =
            if keeper.settings.store.url().starts_with("file:") { Duration::ZERO } else { OWNER_AGE_MAX };
        keeper.health.check_owner(tenant, age_max).await?;
        let reuses = !self.is_damaged && !logged.record.is_damaged;
        let new = NewSave { reuses, ..keeper.new_save(slot, self.generation, SaveKind::Running, parent) };
        let save = save_live(Arc::clone(keeper), Arc::clone(slot), files, new, Arc::clone(&self.stops));
        *slot.upload.lock().await = Some(LiveUpload::new(keeper.tasks.spawn(save)));
        let (save, files) = slot.join_upload().await.ok_or(Failure::Changed)??;
        self.files = Some(files);
        self.logged = Some(logged);
        Ok(save)
    }

    /// The key is held, so no other drone could do better.
    async fn report(&self, failure: &Failure) -> Result<()> {
        let (keeper, key) = (&self.keeper, &self.turn.slot.key);
        let is_too_large = matches!(failure, Failure::Files(FilesError::TooLarge(_)));
        let kind = if is_too_large { TroubleKind::TooLarge } else { TroubleKind::Pending };
        let logged = keeper.read(key).await?;
        if logged.record.generation == self.generation {
            keeper.report(key, &logged, kind, failure.to_string()).await?;
        }
        Ok(())
    }
}

/// The task of a [`LiveUpload`].
async fn save_live(
    keeper: Arc<FilesKeeper>,
    slot: Arc<KeySlot>,
    files: LiveFiles,
    new: NewSave,
    stops: Arc<Stops>,
) -> Result<(Option<Save>, LiveFiles)> {
    let store = keeper.store_of(&slot.key);
    let progress = Progress::default();
    let (save, files) = keeper.health.transfer(&progress, files.save(&store, new, stops, &progress)).await?;
    if let Some(save) = save {
        slot.state.lock().backlog.note_upload(save.id, new.parent);
    }
    Ok((save, files))
}
