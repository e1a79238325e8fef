//! Carries out a [`Saver`]'s effects: scans the working copy, pauses the backend, captures and uploads.

use super::auditor::Auditor;
use super::health::OWNER_AGE_MAX;
use super::keeper::FilesKeeper;
use super::overdue::reporting_overdue;
use super::save_waiter::SaveWaiter;
use super::slot::{CapturedSave, KeyPermit, KeySlot, LiveUpload, SaverQueue};
use super::small_save::{commit_small_save, small_save_bytes_max};
use super::worker::KeyWorker;
use holdfast_agent::files::{Failure, FilesEffect, FilesEvent, Result, SavePlan, Saver, SaverEffect};
use holdfast_api::files_record::{FilesChange, Save, SaveKind};
use holdfast_files::{Accuracy, Awaited, HeldManifest, LiveFiles, NewSave, Progress, Writers};
use holdfast_guard::Stopper;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::{RwLock, mpsc};
use tokio::time::{sleep_until, timeout_at};

/// Keys' scans for file changes are aligned to this period to share a wakeup, which costs more than a scan.
const GRID_MS: u128 = 500;

/// Rounds `due` down to a multiple of [`GRID_MS`].
fn on_grid(due: Instant) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let past = due.saturating_duration_since(*ORIGIN).as_nanos() % (GRID_MS * 1_000_000);
    due - Duration::from_nanos(past as u64)
}

/// Pauses a backend through its guard, so that its files can be captured.
struct GuardStopper {
    stopper: Stopper,
    /// A write by the key's previous backend may still be in flight.
    has_stray_writer: bool,
    seconds: Histogram,
    gate: Arc<RwLock<()>>,
    /// The earliest time of the next pause, so that the backend runs at least as long as it was paused.
    next_at: Mutex<Instant>,
}

impl Writers for GuardStopper {
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()> {
        let _gate = self.gate.blocking_write();
        let began = Instant::now();
        let result = self.stopper.while_stopped(work);
        self.seconds.observe(began.elapsed().as_secs_f64());
        *self.next_at.lock() = Instant::now() + began.elapsed();
        result
    }

    fn may_write_directly(&self) -> bool {
        self.has_stray_writer || self.stopper.may_write_directly()
    }

    fn mapped(&self) -> Option<BTreeSet<u64>> {
        self.stopper.mapped()
    }
}

pub(super) struct SaverTask {
    worker: KeyWorker,
    saver: Saver,
    stops: Arc<GuardStopper>,
    queue: mpsc::UnboundedReceiver<SaveWaiter>,
    waiters: Vec<SaveWaiter>,
    /// Set while `waiters` is not empty. It throttles other namespaces' work, so that this save ends sooner.
    awaited: Option<Awaited>,
    /// The manifest of the current save, if it is small enough to be sent with its commit.
    unsent: Option<Vec<u8>>,
    files: LiveFiles,
    auditor: Auditor,
    began_saved: bool,
}

pub(super) struct SaverStart {
    /// The working copy equals the last committed save.
    pub(super) is_saved: bool,
    pub(super) has_stray_writer: bool,
}

impl SaverTask {
    /// Creates the saver of a running backend, or returns `None` unless the working copy is open.
    pub(super) fn new(worker: KeyWorker, files: LiveFiles, start: SaverStart) -> Option<Self> {
        let slot = &worker.permit.slot;
        let note = slot.note()?;
        let saver = Saver::new(slot.key.clone(), &slot.working_copy.lock(), start.is_saved, Instant::now())?;
        let (sender, queue) = mpsc::unbounded_channel();
        let token = note.facts.opened?.token;
        slot.tasks.lock().saver = Some(SaverQueue { token, waiters: sender, has_left_complete_save: false });
        let stops = Arc::new(GuardStopper {
            stopper: Stopper::new(worker.keeper.backends.path().join(&note.backend)),
            has_stray_writer: start.has_stray_writer,
            seconds: worker.keeper.stop_seconds.clone(),
            gate: Arc::clone(&slot.stop_gate),
            next_at: Mutex::new(Instant::now()),
        });
        *slot.live.lock() = Some(files.clone());
        Some(Self {
            worker,
            saver,
            stops,
            queue,
            waiters: Vec::new(),
            awaited: None,
            unsent: None,
            files,
            auditor: Auditor::new(Instant::now()),
            began_saved: start.is_saved,
        })
    }

    /// Runs save passes, and returns only if the running backend's files can never be saved. Cancel-safe.
    pub(super) async fn run(mut self) -> Option<()> {
        let KeyWorker { keeper, permit } = self.worker.clone();
        let mut outcome = Ok(FilesEvent::Done);
        loop {
            outcome = self.step(outcome).await?;
            if self.saver.is_uploading() {
                let upload = async {
                    while self.saver.is_uploading() {
                        outcome = self.step(outcome).await?;
                    }
                    Some(outcome)
                };
                outcome = reporting_overdue(&keeper, &permit.slot, upload).await?;
            }
        }
    }

    async fn step(&mut self, outcome: Result<FilesEvent>) -> Option<Result<FilesEvent>> {
        let effects =
            self.saver.step(&mut self.worker.permit.slot.working_copy.lock(), outcome, Instant::now())?;
        let mut outcome = Ok(FilesEvent::Done);
        for effect in effects {
            if outcome.is_ok() {
                outcome = self.carry_out(effect).await;
            }
        }
        Some(outcome)
    }

    async fn carry_out(&mut self, effect: SaverEffect) -> Result<FilesEvent> {
        let KeyWorker { keeper, permit } = &self.worker;
        match effect {
            SaverEffect::Common(effect) => {
                if let FilesEffect::Commit(_, FilesChange::Commit { parent, save }) = effect
                    && let Some(manifest) = self.unsent.take()
                {
                    return commit_small_save(&self.worker, parent, save, manifest, &mut self.waiters).await;
                }
                // Box this large future, or every step would copy it.
                return Box::pin(self.worker.carry_out(effect)).await;
            }
            SaverEffect::AwaitJobs { not_before, due } => {
                if let Some(slice) = self.auditor.take_slice(Instant::now()) {
                    let files = self.files.clone();
                    if permit.on_disk(move |_| Ok(files.audit(slice))).await? {
                        self.auditor.rest(Instant::now());
                    }
                }
                let not_before = not_before.max(*self.stops.next_at.lock());
                if not_before > Instant::now() {
                    sleep_until(not_before.into()).await;
                }
                let _ = timeout_at(on_grid(due).into(), self.queue.recv_many(&mut self.waiters, usize::MAX))
                    .await;
                self.awaited = (!self.waiters.is_empty()).then(|| Awaited::begin(&permit.slot.key.namespace));
                return Ok(FilesEvent::Answer(self.awaited.is_some()));
            }
            SaverEffect::Scan { is_exact } => {
                let accuracy = if is_exact { Accuracy::Exact } else { Accuracy::Inexact };
                let files = self.files.clone();
                let stops = Arc::clone(&self.stops);
                let has_changed =
                    permit.on_disk(move |_| Ok(files.may_have_changed(accuracy, &*stops))).await?;
                return Ok(FilesEvent::Answer(has_changed));
            }
            SaverEffect::Flush => {
                keeper.needs_flush.store(true, Relaxed);
                keeper.needs_sync.notify_one();
            }
            SaverEffect::JoinEarlierUpload => permit.slot.join_earlier_upload().await,
            SaverEffect::Upload(plan) => return Ok(FilesEvent::Save(self.upload(plan).await?)),
            SaverEffect::NoteCommit(save) => drop(permit.on_disk(move |slot| slot.note_commit(save)).await),
            SaverEffect::ForgetCapture => {
                self.files.require_save();
                keeper.counters.save_failures.inc();
            }
            SaverEffect::Respond(result) => {
                self.awaited = None;
                self.waiters.drain(..).for_each(|waiter| waiter.respond(result.clone()))
            }
        }
        Ok(FilesEvent::Done)
    }

    async fn upload(
        &mut self,
        SavePlan { tenant, generation, parent, reuses, format, .. }: SavePlan,
    ) -> Result<Option<Save>> {
        let KeyWorker { keeper, permit: KeyPermit { slot, .. } } = &self.worker;
        // Test a failing store first: a test write is cheaper than pausing the backend for a futile save.
        keeper.health.heal(&tenant).await?;
        // Always recheck a `file:` store's owner: it is cheap, and the directory may have been remounted.
        let age_max =
            if keeper.settings.store.url().starts_with("file:") { Duration::ZERO } else { OWNER_AGE_MAX };
        keeper.health.check_owner(&tenant, age_max).await?;
        if let Some(queue) = &mut slot.tasks.lock().saver {
            queue.has_left_complete_save = self.began_saved;
        }
        let new = NewSave { reuses, format, ..keeper.new_save(slot, generation, SaveKind::Running, parent) };
        let save =
            save_live(Arc::clone(keeper), Arc::clone(slot), self.files.clone(), new, Arc::clone(&self.stops));
        *slot.upload.lock().await = Some(LiveUpload::new(keeper.tasks.spawn(save)));
        let Some(captured) = slot.join_upload().await.ok_or(Failure::Changed)?? else { return Ok(None) };
        if self.worker.permit.on_disk(|slot| Ok(slot.has_earlier_note())).await? {
            return Err(Failure::Outdated);
        }
        self.unsent = captured.unsent;
        Ok(Some(captured.save))
    }
}

/// Captures and uploads a running backend's files. This is the task behind a [`LiveUpload`].
async fn save_live(
    keeper: Arc<FilesKeeper>,
    slot: Arc<KeySlot>,
    files: LiveFiles,
    new: NewSave,
    stops: Arc<GuardStopper>,
) -> Result<Option<CapturedSave>> {
    let held = Arc::new(HeldManifest::new(small_save_bytes_max(&keeper)));
    let store = keeper.store_of(&slot.key).holding(Arc::clone(&held));
    let progress = Progress::default();
    let saving = Box::pin(files.save(&store, new, stops, &progress));
    let save = keeper.health.transfer(&progress, saving).await?;
    let Some(save) = save else { return Ok(None) };
    let unsent = held.take();
    if unsent.is_none() {
        slot.working_copy.lock().backlog.uploaded = Some((save.id, new.parent));
    }
    Ok(Some(CapturedSave { save, unsent }))
}
