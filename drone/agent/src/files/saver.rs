//! Saves a running backend's files in *save passes*: at intervals, and whenever a response waits for one.
//!
//! Invariants:
//!
//! 1. A request for a save succeeds only through a pass that began after the request had arrived.
//! 2. A pass succeeds only if a committed save contains all writes from before the pass began.
//! 3. After any failure the next pass commits a save, since an unanswered commit may still have been applied.

use super::backlog::Backlog;
use super::effect::{FilesEffect, FilesEvent, Logged, SavePlan};
use super::failure::{Failure, Result};
use super::working_copy::WorkingCopy;
use holdfast_api::KeyConfig;
use holdfast_api::backoff::Backoff;
use holdfast_api::files_socket::JobResult;
use holdfast_types::files::{FilesChange, FilesError, Generation, Save, SaveId, SaveProblemKind};
use std::time::{Duration, Instant};
use tracing::{debug, info, warn};

/// How soon a backend that started on unsaved files is first saved. It is short, since a backend that keeps
/// crashing may never run for a whole save interval.
const UNSAVED_DELAY: Duration = Duration::from_secs(1);
const FAILURE_PAUSES: Backoff = Backoff::from_ms(50, 2_000);
/// Caps the backoff after a save failed on a disk error or a size limit, in multiples of the time that the
/// attempt took. The next constant is the cap while a request waits for the save.
const COOLDOWN_FACTOR_MAX: u32 = 32;
const AWAITED_COOLDOWN_FACTOR_MAX: u32 = 4;

/// An IO action of a saver. Each yields [`FilesEvent::Done`] unless its comment names another event.
#[derive(Debug)]
pub enum SaverEffect {
    /// An effect that is shared with the other operations on a working copy. Yields that effect's event.
    Common(FilesEffect),
    /// Waits until `not_before`, and then until a save is requested or `due` is reached. Assigns all pending
    /// requests to this save pass, and yields an `Answer`: whether there are any.
    AwaitJobs { not_before: Instant, due: Instant },
    /// Yields an `Answer`: whether the working copy may have changed since it was last captured for a save.
    Scan { is_exact: bool },
    /// Schedules a file system sync, so that an idle backend's working copy still equals its last save after
    /// a power loss. Does not mark the copy as synced.
    Flush,
    /// Waits for an upload that an earlier backend left running.
    JoinEarlierUpload,
    /// Captures the working copy and uploads it. Yields the `Save`, or none if nothing has changed.
    Upload(SavePlan),
    /// Records a committed save in the working copy's metadata, so that a rollback of the copy is noticed.
    /// Needs no sync and never fails, since a stale value only costs a comparison with the last save.
    NoteCommit(SaveId),
    /// Counts a failed save, and makes the next save pass write a save even if no file has changed.
    ForgetCapture,
    /// Answers the requests that wait for this save pass.
    Respond(JobResult),
}

#[derive(Default)]
enum PassPhase {
    #[default]
    Wait,
    Begin,
    Scan,
    Read,
    Check,
    Upload,
    TakeUpload,
    Commit(Option<Save>),
    TakeCommit(SaveId),
    Respond(Result<()>),
    Report(Failure),
    Reported,
    Stop,
}

pub struct Saver {
    key: KeyConfig,
    generation: Generation,
    interval: Duration,
    phase: PassPhase,
    /// When the current save pass began. `is_awaited` tells whether any request is waiting for that pass.
    began: Instant,
    is_awaited: bool,
    /// The earliest and the latest start of the next save pass.
    not_before: Instant,
    due: Instant,
    /// The cached record of the key's files, which is cleared after a failure.
    logged: Option<Box<Logged>>,
    /// An object of the last committed save cannot be read from the store.
    is_damaged: bool,
    /// A file system sync has been requested since the files last changed.
    is_flushed: bool,
    /// Whether the files had needed no save since the backend started, before this upload. Copied back to
    /// `WorkingCopy::may_be_unchanged` if the upload finds no change.
    was_unchanged: bool,
    failures: u32,
}

impl Saver {
    /// Returns `None` unless the working copy is open. `is_saved` means that the copy equals the last save.
    pub fn new(key: KeyConfig, copy: &WorkingCopy, is_saved: bool, now: Instant) -> Option<Self> {
        let interval = Duration::from_secs(copy.note.as_ref()?.every_seconds.max(1).into());
        Some(Self {
            key,
            generation: copy.opened()?,
            interval,
            phase: PassPhase::Wait,
            began: now,
            is_awaited: false,
            not_before: now,
            due: now + if is_saved { interval } else { UNSAVED_DELAY },
            logged: None,
            is_damaged: false,
            is_flushed: false,
            was_unchanged: false,
            failures: 0,
        })
    }

    /// Returns true while a save is being scanned or uploaded, during which it can become overdue.
    pub fn is_uploading(&self) -> bool {
        use PassPhase::*;
        matches!(self.phase, Scan | Read | Check | Upload | TakeUpload)
    }

    /// Returns the next effects, or `None` if the backend's files can never be saved while it runs.
    pub fn step(
        &mut self,
        copy: &mut WorkingCopy,
        outcome: Result<FilesEvent>,
        now: Instant,
    ) -> Option<Vec<SaverEffect>> {
        let (phase, effects) = match (std::mem::take(&mut self.phase), outcome) {
            (PassPhase::Stop, _) => return None,
            // Ignore a failure to report the save's problem. The next save pass retries the report.
            (PassPhase::Report(_) | PassPhase::Reported, Err(failure)) => {
                debug!(namespace = self.key.namespace, key = self.key.name, "save report failed: {failure}");
                (PassPhase::Wait, vec![])
            }
            (phase, outcome) => outcome
                .and_then(|event| self.advance(copy, phase, event, now))
                .unwrap_or_else(|failure| (PassPhase::Respond(Err(failure)), vec![])),
        };
        self.phase = phase;
        Some(effects)
    }

    fn advance(
        &mut self,
        copy: &mut WorkingCopy,
        phase: PassPhase,
        event: FilesEvent,
        now: Instant,
    ) -> Result<(PassPhase, Vec<SaverEffect>)> {
        use PassPhase::*;
        Ok(match phase {
            Wait | Reported => {
                (Begin, vec![SaverEffect::AwaitJobs { not_before: self.not_before, due: self.due }])
            }
            Begin => {
                self.began = now;
                self.due = now + self.interval;
                self.is_awaited = event.is_yes();
                (Scan, vec![])
            }
            Scan => (Read, vec![SaverEffect::Scan { is_exact: self.is_awaited }]),
            Read if !event.is_yes() => {
                // Sync only once, when a periodic scan finds no change, or each save would cost a sync.
                let flushes = !self.is_awaited && !std::mem::replace(&mut self.is_flushed, true);
                (Commit(None), if flushes { vec![SaverEffect::Flush] } else { vec![] })
            }
            Read => {
                self.is_flushed = false;
                let mut effects = vec![SaverEffect::JoinEarlierUpload];
                effects.extend(self.logged.is_none().then_some(SaverEffect::Common(FilesEffect::ReadOwned)));
                (Check, effects)
            }
            Check => {
                let logged = self.logged.take().map_or_else(|| event.logged(), Ok)?;
                let is_ours = logged.is_current() && logged.record.generation == self.generation;
                if !is_ours || copy.has_forgotten(logged.record.head) {
                    return Err(Failure::Outdated);
                }
                // A backend adopted from an earlier drone process may have had its working copy rolled back
                // while no drone ran. Check for that if the last save (`head`) is newer than the save that
                // the copy's metadata names (`base`), and this process has no record of its own saves.
                let base = copy.note.as_ref().and_then(|note| note.facts.base);
                let head = self.logged.insert(logged).record.head_id();
                let later = head.filter(|_| copy.own_saves.is_none() && base < head);
                let check = later.map(|head| FilesEffect::CheckRollback { head, is_note_behind: true });
                (Upload, Vec::from_iter(check.map(SaverEffect::Common)))
            }
            Upload if event.is_yes() => {
                // The working copy is older than the last save. Forget which saves this process made, so that
                // the copy is moved aside, and not saved, even if the backend writes to it again.
                copy.own_saves = Some(Vec::new());
                return Err(Failure::Outdated);
            }
            Upload => {
                let mut plan = self.logged.as_ref().ok_or(Failure::Changed)?.plan();
                plan.reuses &= !self.is_damaged;
                self.was_unchanged = std::mem::take(&mut copy.may_be_unchanged);
                (TakeUpload, vec![SaverEffect::Upload(plan)])
            }
            TakeUpload => {
                let save = event.save();
                copy.may_be_unchanged = self.was_unchanged && save.is_none();
                (Commit(save), vec![])
            }
            Commit(Some(save)) => {
                let parent = self.logged.as_ref().and_then(|logged| logged.record.head_id());
                let commit = FilesEffect::Commit(self.generation.epoch, FilesChange::Commit { parent, save });
                (TakeCommit(save.id), vec![SaverEffect::Common(commit)])
            }
            Commit(None) if copy.backlog.is_reported => return Err(Failure::Changed),
            Commit(None) => (Respond(Ok(())), vec![]),
            TakeCommit(save) => {
                self.logged = Some(event.logged()?);
                copy.last_committed = Some(save);
                copy.own_saves = Some(Vec::new());
                (Respond(Ok(())), vec![SaverEffect::NoteCommit(save)])
            }
            Respond(result) => self.respond(copy, result, now),
            // Report the problem as `Pending`, which keeps the key here. `Failing` would invite another drone
            // to take the key's files, which it cannot do while this backend holds the key.
            Report(failure) => {
                let logged = event.logged()?;
                let is_too_large = matches!(failure, Failure::Files(FilesError::TooLarge(_)));
                let kind = if is_too_large { SaveProblemKind::TooLarge } else { SaveProblemKind::Pending };
                let is_ours = logged.record.generation == self.generation;
                let report = if is_ours { logged.report(kind, failure) } else { vec![] };
                (Reported, report.into_iter().map(SaverEffect::Common).collect())
            }
            Stop => (Stop, vec![]),
        })
    }

    /// Ends the save pass, and sets the time of the next one.
    fn respond(
        &mut self,
        copy: &mut WorkingCopy,
        result: Result<()>,
        now: Instant,
    ) -> (PassPhase, Vec<SaverEffect>) {
        let KeyConfig { namespace, name: key, .. } = &self.key;
        let response = result.as_ref().map(|()| Vec::new()).map_err(Failure::for_controller);
        let mut effects = vec![SaverEffect::Respond(response)];
        let failure = match result {
            Ok(()) => {
                copy.backlog = Backlog::default();
                self.is_damaged = false;
                if std::mem::take(&mut self.failures) > 1 {
                    info!(namespace, key, "saves of the running backend's files work again");
                }
                return (PassPhase::Wait, effects);
            }
            Err(Failure::Outdated) => return (PassPhase::Stop, effects),
            Err(failure) => failure,
        };
        effects.push(SaverEffect::ForgetCapture);
        self.logged = None;
        self.is_damaged |= failure.is_damage();
        self.due = self.began;
        self.not_before = now + FAILURE_PAUSES.pause(self.failures);
        if let Failure::Files(FilesError::Disk(_) | FilesError::TooLarge(_)) = failure {
            let cooldown =
                |most: u32| now + (now - self.began) * 2u32.saturating_pow(self.failures).min(most);
            self.not_before = self.not_before.max(cooldown(AWAITED_COOLDOWN_FACTOR_MAX));
            self.due = cooldown(COOLDOWN_FACTOR_MAX);
        }
        debug!(namespace, key, "failed to save the running backend's files: {failure}");
        self.failures = self.failures.saturating_add(1);
        // Warn only at the second failure, since the first may be caused by the backend's exit.
        if self.failures == 2 {
            warn!(
                namespace,
                key, "cannot save the files of its running backend, and will try again: {failure}"
            );
        }
        if self.failures == 1 || !failure.is_save_problem() {
            return (PassPhase::Wait, effects);
        }
        effects.push(SaverEffect::Common(FilesEffect::Read));
        (PassPhase::Report(failure), effects)
    }
}
