//! Brings a key's working copy up to date and marks it as open in the Raft log, before the backend starts.

use super::effect::{FilesEffect, FilesEvent, Logged, NextEffects, Tenant};
use super::failure::{Failure, Result, Retry};
use super::note::{Borrower, NoteUpdate, WorkingCopyMeta};
use super::review::Review;
use super::working_copy::{FinalSave, WorkingCopy};
use holdfast_types::files::{
    FilesChange, Generation, Note, Save, SaveId, SaveKind, SaveProblemKind, Verdict, WorkingCopyVerdict,
};
use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, Instant};

/// How long a start waits for other drones, in key ttls. Moving files off a drone that cannot save takes one.
const TIMEOUT_TTLS: u32 = 3;
/// The minimum timeout for preparing a key's files. It covers moving them off a drone that cannot save (a
/// minute), and waiting for drones to report unsaved files after the store changes owner (up to one ttl).
const TIMEOUT_MIN: Duration = Duration::from_secs(90);
const NEWER_FILES: Failure = Failure::NotYet("another drone may still have newer files; try again");

#[derive(Debug, Clone, Copy)]
pub struct Prepared {
    generation: Generation,
    head: Option<SaveId>,
    /// The key resumes without the unsaved changes of the lost drone that last ran it.
    pub has_lost_home: bool,
    /// The time that the files date from, if a lost drone or a restore has rolled them back.
    pub as_of_ms: Option<u64>,
    /// The working copy equals the key's last save, and no recorded problem calls for a new save.
    pub is_saved: bool,
    /// A write of the previous backend may still be in flight.
    pub has_stray_writer: bool,
}

#[derive(Default)]
enum StartPhase {
    #[default]
    Refresh,
    FindBackend,
    Vacate,
    Read,
    FindHead,
    Compare(Box<Logged>),
    Verify(Review),
    Judge(Review),
    Fetch(Review, Result<Option<WorkingCopyVerdict>>),
    /// Mark the files as open in the Raft log. The flag is set if the backend resumes an unsaved local copy.
    Open(Review, bool),
    CheckVerdict(Review),
    OpenNote(Box<Logged>),
    UploadMarker(Prepared),
    TakeMarker(Prepared),
    CommitMarker(Prepared, Save),
    NoteMarker(Prepared, Save),
    Finish(Prepared),
}

impl StartPhase {
    /// Returns the phase to retry from after a transient failure in or just before this phase.
    fn repeated_from(&self) -> Option<Self> {
        match self {
            Self::Vacate => Some(Self::FindBackend),
            // Restart from `Read`. Any downloaded copy is reused, unless a newer save has been committed.
            Self::FindHead | Self::Compare(_) | Self::Verify(_) | Self::Judge(_) => Some(Self::Read),
            Self::Fetch(..) | Self::Open(..) | Self::CheckVerdict(_) => Some(Self::Read),
            Self::NoteMarker(prepared, save) => Some(Self::CommitMarker(*prepared, *save)),
            _ => None,
        }
    }
}

/// Prepares a working copy for the key's holder. The caller then calls [`WorkingCopy::lend`].
pub struct WorkingCopyStart {
    borrower: Borrower,
    token: u64,
    timeout: Duration,
    retry: Retry,
    phase: StartPhase,
}

impl WorkingCopyStart {
    pub fn new(borrower: Borrower, token: u64, ttl: Duration) -> Self {
        let timeout = TIMEOUT_MIN.max(ttl.saturating_mul(TIMEOUT_TTLS));
        let retry = Retry::new(timeout);
        Self { borrower, token, timeout, retry, phase: StartPhase::Refresh }
    }

    pub fn step(
        &mut self,
        copy: &mut WorkingCopy,
        outcome: Result<FilesEvent>,
        now: Instant,
    ) -> NextEffects<Prepared> {
        let again = self.phase.repeated_from();
        match (outcome.and_then(|event| self.advance(copy, event)), again) {
            (Err(failure), Some(again)) => {
                let pause = self.retry.pause_after(failure, now)?;
                self.emit(if pause.is_zero() { vec![] } else { vec![FilesEffect::Pause(pause)] }, again)
            }
            (next, _) => next,
        }
    }

    fn emit(&mut self, effects: Vec<FilesEffect>, next: StartPhase) -> NextEffects<Prepared> {
        self.phase = next;
        Ok(Continue(effects))
    }

    fn advance(&mut self, copy: &mut WorkingCopy, event: FilesEvent) -> NextEffects<Prepared> {
        use StartPhase::*;
        match std::mem::take(&mut self.phase) {
            Refresh => self.emit(vec![FilesEffect::Refresh], FindBackend),
            FindBackend => self.emit(copy.find_backend(), Vacate),
            Vacate if event.is_yes() => Err(Failure::NotYet("the key's previous backend has not ended")),
            Vacate => {
                // The starting backend holds the key, so the previous backend's lease is over.
                let vacancy = copy.vacate();
                vacancy.final_save = FinalSave::Due;
                vacancy.settled = None;
                self.retry = Retry::new(self.timeout);
                self.emit(vec![], Read)
            }
            Read => self.emit(vec![FilesEffect::ReadOwned], FindHead),
            FindHead => {
                let logged = event.logged()?;
                self.emit(logged.find_head(), Compare(logged))
            }
            Compare(logged) => {
                let review = Review::new(logged, event);
                self.emit(review.compare(copy), Verify(review))
            }
            Verify(mut review) => self.emit(review.verify(copy, event.is_yes()), Judge(review)),
            Judge(review) => {
                let (verdict, effects) = review.judge(copy);
                self.emit(effects, Fetch(review, verdict))
            }
            Fetch(review, verdict) => self.fetch(copy, review, verdict?),
            Open(review, continues) => {
                copy.may_be_open = true;
                let open = FilesChange::Open { token: self.token, head: review.head, continues };
                self.emit(vec![FilesEffect::Propose(review.logged.log.epoch, open)], CheckVerdict(review))
            }
            CheckVerdict(Review { logged, head, .. }) => {
                let after = event.logged()?;
                check_opened(&after, Generation { epoch: logged.log.epoch, token: self.token }, head)?;
                self.retry = Retry::new(self.timeout);
                self.emit(vec![FilesEffect::CheckStrayWriters], OpenNote(after))
            }
            OpenNote(opened) => self.open_note(copy, &opened),
            UploadMarker(prepared @ Prepared { generation, head: parent, .. }) => {
                copy.vacate().has_stray_writer = None;
                if !prepared.has_lost_home {
                    return Ok(Break(prepared));
                }
                self.emit(vec![FilesEffect::UploadMarker(generation, parent)], TakeMarker(prepared))
            }
            TakeMarker(prepared) => {
                self.emit(vec![], CommitMarker(prepared, event.save().ok_or(Failure::Changed)?))
            }
            CommitMarker(prepared, save) => {
                let epoch = prepared.generation.epoch;
                let commit = FilesChange::Commit { parent: prepared.head, save };
                self.emit(vec![FilesEffect::Apply(epoch, commit)], NoteMarker(prepared, save))
            }
            NoteMarker(prepared, save) => {
                let update = copy.note_update(Some(save.id), Some(prepared.generation));
                self.emit(vec![FilesEffect::WriteNote(update)], Finish(prepared))
            }
            Finish(prepared) => Ok(Break(prepared)),
        }
    }

    /// Downloads a working copy if the key has none, and runs the checks before its files are marked open.
    fn fetch(
        &mut self,
        copy: &WorkingCopy,
        review: Review,
        verdict: Option<WorkingCopyVerdict>,
    ) -> NextEffects<Prepared> {
        let logged = &review.logged;
        let continues = verdict == Some(WorkingCopyVerdict::Home);
        if !logged.is_current() && !logged.log.is_settled && !continues {
            return Err(NEWER_FILES);
        }
        let mut effects = Vec::new();
        if verdict.is_none() {
            let facts = Note {
                data_id: copy.boot.data_id.clone(),
                boot_id: copy.boot.id.clone(),
                base: review.head_id(),
                opened: None,
                is_synced: review.content().is_none(),
            };
            let note = Box::new(WorkingCopyMeta::new(facts, &self.borrower.backend));
            effects.push(FilesEffect::Download(Tenant::of(&logged.log), review.head, note));
        }
        if continues {
            effects.extend(review.report_reboot(copy));
        } else if logged.record.is_open {
            effects.push(FilesEffect::Probe);
        }
        self.emit(effects, StartPhase::Open(review, continues))
    }

    fn open_note(&mut self, copy: &mut WorkingCopy, opened: &Logged) -> NextEffects<Prepared> {
        let record = &opened.record;
        let has_stray_writer = copy.vacancy().is_some_and(|it| it.has_stray_writer == Some(true));
        // Damage or a reported save problem forces a new save, since only a commit clears either.
        let is_saved = !record.is_damaged
            && record.save_problem.is_none()
            && !has_stray_writer
            && copy.note.as_ref().is_some_and(|it| !it.is_open() && it.facts.base == record.head_id());
        copy.may_be_unchanged = is_saved;
        let is_turned_back = record.needs_marker
            || record.head.is_some_and(|head| matches!(head.kind, SaveKind::Resume | SaveKind::Restore));
        let prepared = Prepared {
            generation: record.generation,
            head: record.head_id(),
            has_lost_home: record.needs_marker,
            as_of_ms: is_turned_back.then(|| record.head.map_or(0, |head| head.as_of_ms)),
            is_saved,
            has_stray_writer,
        };
        let lent_to = Some(self.borrower.clone());
        let update = NoteUpdate { lent_to, ..copy.note_update(prepared.head, Some(prepared.generation)) };
        let mut effects = if is_saved { vec![] } else { vec![FilesEffect::CountSetback] };
        effects.push(FilesEffect::WriteNote(update));
        self.emit(effects, StartPhase::UploadMarker(prepared))
    }
}

/// Fails unless the controller's reply `after` shows the key's files open for `generation` at save `head`.
fn check_opened(after: &Logged, generation: Generation, head: Option<Save>) -> Result<()> {
    let record = &after.record;
    Err(match after.log.verdict {
        // Check `head` too, since a delayed earlier `Open` may have opened the files at a different save.
        Verdict::Done if record.generation == generation && record.head == head => return Ok(()),
        Verdict::Done | Verdict::Changed => Failure::Changed,
        Verdict::Wait => NEWER_FILES,
        Verdict::Fenced => Failure::Other("this backend does not hold the key any more".to_owned()),
        Verdict::Unavailable if record.has_save_problem(SaveProblemKind::Pending) => {
            Failure::NotYet("another drone is still saving them; try again")
        }
        Verdict::Unavailable if !after.is_current() => Failure::Other(
            "they may be on a drone that has not reported since the take-over, and the key waits for it; \
             see `holdfast cluster status`. If that names no drone, `holdfast files restore` goes on from the last save"
                .to_owned(),
        ),
        Verdict::Unavailable => {
            let home = record.home.clone().unwrap_or_default().drone;
            Failure::Other(format!("drone {home} has not saved them; see `holdfast files show`"))
        }
    })
}
