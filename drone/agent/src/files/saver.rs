//! Saves a running backend's files in *save passes*: at intervals, and whenever a response waits for one.
//!
//! Invariants:
//!
//! 1. A job succeeds only by a pass that began after it had arrived.
//! 2. A pass succeeds only if a committed save has all that the working copy had when the pass began.
//! 3. After any failure the next pass commits a save, since a commit without a reply may still move the head.

use super::backlog::Backlog;
use super::effect::{FilesEffect, FilesEvent, Logged, SavePlan};
use super::failure::{Failure, Result};
use super::working_copy::WorkingCopy;
use holdfast_api::KeyConfig;
use holdfast_api::backoff::Backoff;
use holdfast_api::files_socket::JobResult;
use holdfast_types::files::{FilesChange, FilesError, Generation, Save, SaveId, SaveProblemKind};
use holdfast_types::planted::{Bug, planted};
use std::time::{Duration, Instant};
use tracing::{debug, info, warn};

/// How soon a backend that started on unsaved files is saved. A crash loop may never reach its interval.
const UNSAVED_DELAY: Duration = Duration::from_secs(1);
const FAILURE_PAUSES: Backoff = Backoff::from_ms(50, 2_000);
/// The longest cooldown after failed captures, in multiples of the last one. Shorter if a response waits.
const COOLDOWN_FACTOR_MAX: u32 = 32;
const AWAITED_COOLDOWN_FACTOR_MAX: u32 = 4;

/// Each yields [`FilesEvent::Done`], unless its comment names another event.
#[derive(Debug)]
pub enum SaverEffect {
    Common(FilesEffect),
    /// Waits until `not_before`, and then for a job or until `due`. The jobs that have arrived join the pass.
    /// Yields an `Answer`: whether there are any.
    AwaitJobs {
        not_before: Instant,
        due: Instant,
    },
    /// Yields an `Answer`: whether the working copy may differ from the last capture.
    Scan {
        is_exact: bool,
    },
    /// Has the file system synced soon. That proves nothing, but after a power loss the working copy of a
    /// quiet backend then equals the head, however long the kernel would have waited to write it back.
    Flush,
    /// Waits for an upload that an earlier backend has left behind.
    JoinEarlierUpload,
    /// Captures the copy and uploads it. Yields the `Save`, or none if the capture equals the last one.
    Upload(SavePlan),
    /// Makes a committed save the note's base, so that an older note shows a rollback. It needs no sync and
    /// never fails: a base that lags only costs a comparison with the head.
    NoteCommit(SaveId),
    /// Counts a failed save, and makes the next pass write one.
    ForgetCapture,
    /// Ends the jobs of the pass.
    Respond(JobResult),
}

/// What the next step does.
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

/// The saves of one running backend.
pub struct Saver {
    key: KeyConfig,
    generation: Generation,
    interval: Duration,
    phase: PassPhase,
    /// When the present pass began, and whether it has jobs.
    began: Instant,
    is_awaited: bool,
    /// The next pass begins between these two.
    not_before: Instant,
    due: Instant,
    /// Absent after a failure.
    logged: Option<Box<Logged>>,
    /// An object of the head cannot be read.
    is_damaged: bool,
    /// A flush was requested after the last change.
    is_flushed: bool,
    /// What the working copy said before the present upload, which may turn out to write nothing.
    was_unchanged: bool,
    /// Of passes in a row.
    failures: u32,
}

impl Saver {
    /// Returns `None` unless the working copy is open. `is_saved` says that it equals the head.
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

    /// Whether the next step belongs to a pass before its commit, and may thus make the save overdue.
    pub fn is_uploading(&self) -> bool {
        use PassPhase::*;
        matches!(self.phase, Scan | Read | Check | Upload | TakeUpload)
    }

    /// Returns `None` if the backend's files can never be saved while it runs.
    pub fn step(
        &mut self,
        copy: &mut WorkingCopy,
        outcome: Result<FilesEvent>,
        now: Instant,
    ) -> Option<Vec<SaverEffect>> {
        let (phase, effects) = match (std::mem::take(&mut self.phase), outcome) {
            (PassPhase::Stop, _) => return None,
            // The next pass reports it if this one cannot.
            (PassPhase::Report(_) | PassPhase::Reported, Err(failure)) => {
                debug!(namespace = self.key.namespace, key = self.key.name, "not reported: {failure}");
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
                // While the files change, that would cost a sync for each save.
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
                // An adopted backend's working copy may have been restored while no drone ran.
                let base = copy.note.as_ref().and_then(|note| note.facts.base);
                let head = self.logged.insert(logged).record.head_id();
                let later = head.filter(|_| copy.own_saves.is_none() && base < head);
                let check = later.map(|head| FilesEffect::CheckRollback { head, is_note_behind: true });
                (Upload, Vec::from_iter(check.map(SaverEffect::Common)))
            }
            Upload if event.is_yes() => {
                // The close then sets the working copy aside, whatever the backend writes until its end.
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
            // The key is held, so no other drone could do better.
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

    /// Ends the pass, and sets the time of the next one.
    fn respond(
        &mut self,
        copy: &mut WorkingCopy,
        result: Result<()>,
        now: Instant,
    ) -> (PassPhase, Vec<SaverEffect>) {
        let KeyConfig { namespace, name: key, .. } = &self.key;
        let mut effects = Vec::new();
        if planted(Bug::SaveBeginsTooEarly) {
            effects.push(SaverEffect::AwaitJobs { not_before: now, due: now });
        }
        let response = result.as_ref().map(|()| Vec::new()).map_err(Failure::for_controller);
        effects.push(SaverEffect::Respond(response));
        let failure = match result {
            Ok(()) => {
                copy.backlog = Backlog::default();
                self.is_damaged = false;
                if std::mem::take(&mut self.failures) > 1 {
                    info!(namespace, key, "the files of its running backend are saved again");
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
        debug!(namespace, key, "a save of its running backend has failed: {failure}");
        self.failures = self.failures.saturating_add(1);
        // The first failure may be due to the backend's end.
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
