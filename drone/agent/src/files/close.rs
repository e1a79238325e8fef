//! Compares the copy of a key without a backend with its record, and saves it if it is the key's files.

use super::backlog::Backlog;
use super::copy::{FinalSave, KeyCopy};
use super::effect::{FilesEffect, FilesEvent, Logged, NextEffects, SavePlan, Tenant};
use super::failure::{Failure, Result};
use super::review::Review;
use holdfast_types::files::{CopyVerdict, FilesChange, FilesError, FilesRecord, Save, SaveProblemKind};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Instant;

const IN_USE: Failure = Failure::NotYet("the key's backend may still be running");

/// What the next step does. The copy is vacant from `Compare` on, and whenever there is a plan for a save without a controller.
#[derive(Default)]
enum ClosePhase {
    #[default]
    Refresh,
    Read,
    FindBackend(Option<SavePlan>),
    KeepUpload(SavePlan, Failure),
    Vacate(Box<Logged>),
    Compare(Box<Logged>),
    Verify(Review),
    Choose(Review),
    Judge(Review),
    CloseUnused(Review, Result<Option<CopyVerdict>>),
    Reopen(Review),
    NoteReopened(Review),
    PlanSave(Box<Logged>),
    Upload(Box<Logged>),
    Commit(Box<Logged>),
    ReportProbed(Box<Logged>, Failure),
    /// It follows a report that may fail too, since the next attempt repeats it.
    Fail(Failure),
    Finish,
}

/// One attempt to leave the copy and the record closed.
pub struct CopyClose {
    /// False during the pause after a failed upload.
    is_due: bool,
    /// The epoch and the record that the attempt has read.
    compared: Option<(u64, FilesRecord)>,
    phase: ClosePhase,
}

impl CopyClose {
    pub fn new(is_due: bool) -> Self {
        Self { is_due, compared: None, phase: ClosePhase::Refresh }
    }

    pub fn step(&mut self, copy: &mut KeyCopy, outcome: Result<FilesEvent>, now: Instant) -> NextEffects<()> {
        use ClosePhase::*;
        match (std::mem::take(&mut self.phase), outcome) {
            (Refresh, Ok(_)) => self.then(Read, vec![FilesEffect::Refresh]),
            (Read, Ok(_)) => self.read(copy, now),
            // The controllers may be gone permanently, so the files go to the store all the same.
            (FindBackend(Some(plan)), Err(failure @ Failure::NoReply(_))) => {
                let effects = upload(copy, plan.clone())?;
                self.then(KeepUpload(plan, failure), effects)
            }
            (KeepUpload(plan, failure), outcome) => keep_upload(copy, &plan, outcome).and(Err(failure)),
            (FindBackend(_), Ok(event)) => self.find_backend(copy, event.logged()?),
            (Vacate(_), Ok(event)) if event.is_yes() => Err(IN_USE),
            (Vacate(logged), Ok(_)) => {
                self.compared = Some((logged.log.epoch, logged.record.clone()));
                if copy.open_note().is_none() && copy.is_settled(logged.log.epoch, &logged.record) {
                    return self.then(Finish, vec![]);
                }
                copy.vacate();
                copy.await_sync(now);
                let mut effects = vec![FilesEffect::RequestSync];
                effects.extend(logged.find_head());
                self.then(Compare(logged), effects)
            }
            (Compare(logged), outcome) => {
                copy.awaits_operator = outcome.as_ref().is_err_and(Failure::is_damage);
                let review = Review::new(logged, outcome?);
                let effects = review.compare(copy);
                self.then(Verify(review), effects)
            }
            (Verify(review) | Choose(review), Err(failure))
                if failure.is_save_problem() && review.logged.is_current() && review.is_open_here(copy) =>
            {
                self.report(&review.logged, SaveProblemKind::Failing, failure)
            }
            (Verify(review), Ok(event)) => {
                let effects = review.verify(copy, event.is_yes());
                self.then(Choose(review), effects)
            }
            (Choose(review), Ok(_)) if review.copy_verdict(copy) == Some(CopyVerdict::Home) => {
                self.close_home(copy, review)
            }
            (Choose(review), Ok(_)) => self.then(Judge(review), vec![FilesEffect::FailIfDisowned]),
            (Judge(review), Ok(_)) => {
                let (copy_verdict, effects) = review.judge(copy);
                self.then(CloseUnused(review, copy_verdict), effects)
            }
            (CloseUnused(review, copy_verdict), Ok(_)) => {
                self.close_unused(copy, review, copy_verdict?.is_some())
            }
            (Reopen(review), Ok(_)) => {
                // A current record is reopened only to heal its head.
                if review.logged.is_current() && review.logged.held_by.is_some() {
                    return Err(Failure::NotYet("the damaged save is replaced once the key is free"));
                }
                copy.may_be_open = true;
                let reopen = review.logged.apply(FilesChange::Reopen { head: review.head });
                self.then(NoteReopened(review), vec![reopen])
            }
            (NoteReopened(review), Ok(event)) => {
                let after = event.logged()?;
                if !after.record.is_open_at(&copy.boot.data_id) || after.record.head != review.head {
                    return Err(Failure::Changed);
                }
                let update = copy.note_update(review.head_id(), Some(after.record.generation));
                self.then(PlanSave(after), vec![FilesEffect::WriteNote(update)])
            }
            (PlanSave(logged), Ok(_)) => self.plan_save(copy, logged),
            (Upload(logged), outcome) => match outcome.and_then(|_| upload(copy, logged.plan())) {
                Ok(effects) => self.then(Commit(logged), effects),
                Err(failure) => self.fail_save(copy, logged, failure),
            },
            (Commit(logged), outcome) => match keep_upload(copy, &logged.plan(), outcome) {
                Ok(save) => self.commit(copy, &logged, save),
                Err(failure) => self.fail_save(copy, logged, failure),
            },
            // A store that is nearly full still takes another drone's probe.
            (ReportProbed(logged, failure), Ok(_)) => self.report(&logged, SaveProblemKind::Pending, failure),
            (ReportProbed(logged, failure), Err(_)) => {
                self.report(&logged, SaveProblemKind::Failing, failure)
            }
            (Finish, Ok(_)) => {
                copy.may_be_open = false;
                copy.backlog = Backlog::default();
                let vacancy = copy.vacate();
                vacancy.final_save = FinalSave::Due;
                vacancy.settled = self.compared.take();
                Ok(Break(()))
            }
            (Fail(failure), _) | (_, Err(failure)) => Err(failure),
        }
    }

    fn then(&mut self, phase: ClosePhase, effects: Vec<FilesEffect>) -> NextEffects<()> {
        self.phase = phase;
        Ok(Continue(effects))
    }

    fn read(&mut self, copy: &mut KeyCopy, now: Instant) -> NextEffects<()> {
        let mut effects = Vec::new();
        if copy.vacancy().is_some() {
            // The machine may be shutting down while no controller replies.
            copy.await_sync(now);
            effects.push(FilesEffect::RequestSync);
        }
        let plan = plan_without_controller(copy).filter(|_| self.is_due);
        effects.push(if plan.is_some() { FilesEffect::ReadBriefly } else { FilesEffect::Read });
        self.then(ClosePhase::FindBackend(plan), effects)
    }

    fn find_backend(&mut self, copy: &KeyCopy, logged: Box<Logged>) -> NextEffects<()> {
        if !logged.log.is_owner {
            return Err(Failure::NotYet(
                "this cluster does not own the store; see `holdfast files take-over`",
            ));
        }
        let record = &logged.record;
        let is_held =
            record.is_open_at(&copy.boot.data_id) && logged.held_by == Some(record.generation.token);
        if is_held && copy.vacancy().is_none() {
            return Err(IN_USE);
        }
        self.then(ClosePhase::Vacate(logged), copy.find_backend())
    }

    /// The copy is the key's files, and is saved under a current record.
    fn close_home(&mut self, copy: &KeyCopy, review: Review) -> NextEffects<()> {
        let logged = &review.logged;
        let mut effects = review.report_reboot(copy);
        if !logged.is_current() {
            return self.then(ClosePhase::Reopen(review), effects);
        }
        // The reply to an earlier `Reopen` may have been lost.
        if copy.opened().is_some_and(|opened| opened.epoch != logged.log.epoch) {
            effects.push(FilesEffect::WriteNote(
                copy.note_update(review.head_id(), Some(logged.record.generation)),
            ));
        }
        self.then(ClosePhase::PlanSave(review.logged), effects)
    }

    /// The copy equals the head, or there is none.
    fn close_unused(&mut self, copy: &KeyCopy, review: Review, has_copy: bool) -> NextEffects<()> {
        let logged = &review.logged;
        let record = &logged.record;
        let mut effects = Vec::new();
        // A record from a backup may be open here although the store shows that the key has gone on.
        if let Some(save) =
            review.outdating_head().filter(|_| !logged.is_current() && review.is_open_here(copy))
        {
            effects.push(logged.apply(FilesChange::Commit { parent: record.head_id(), save }));
        }
        if copy.open_note().is_some() {
            effects.push(FilesEffect::WriteNote(copy.note_update(review.head_id(), None)));
        }
        // The equal copy of the last home heals a damaged head, unless another drone may still bring newer files.
        let was_home = record.home.as_ref().is_some_and(|home| home.data_id == copy.boot.data_id);
        let heals = has_copy && was_home && record.is_damaged && !record.is_open && logged.is_current();
        self.then(if heals { ClosePhase::Reopen(review) } else { ClosePhase::Finish }, effects)
    }

    /// Commits an earlier upload if that fits the record, and otherwise prepares for another.
    fn plan_save(&mut self, copy: &mut KeyCopy, logged: Box<Logged>) -> NextEffects<()> {
        let record = &logged.record;
        let is_claimed =
            record.save_problem.as_ref().is_some_and(|save_problem| save_problem.claim.is_some());
        match copy.vacate().final_save {
            FinalSave::Uploaded { save, parent, reuses } => {
                if save.id.generation == record.generation
                    && parent == record.head_id()
                    && !(reuses && record.is_damaged)
                {
                    return self.commit(copy, &logged, save);
                }
                copy.vacate().final_save = FinalSave::Due;
            }
            _ if !self.is_due && !is_claimed => return Err(Failure::NotYet("the last upload has failed")),
            FinalSave::Due | FinalSave::TooLarge(_) => {}
        }
        let mut effects = Vec::new();
        if record.has_save_problem(SaveProblemKind::Failing) && !copy.has_disk_failed {
            // The store is back for everyone at once, and the upload may take longer than a claim waits.
            effects.push(FilesEffect::Heal(Tenant::of(&logged.log)));
            effects.extend(
                logged
                    .report(SaveProblemKind::Pending, "the store has failed, and the save is being repeated"),
            );
        }
        self.then(ClosePhase::Upload(logged), effects)
    }

    fn commit(&mut self, copy: &KeyCopy, logged: &Logged, save: Save) -> NextEffects<()> {
        let commit = FilesChange::Commit { parent: logged.record.head_id(), save };
        let close_note = FilesEffect::WriteNote(copy.note_update(Some(save.id), None));
        self.then(ClosePhase::Finish, vec![FilesEffect::Commit(logged.log.epoch, commit), close_note])
    }

    fn fail_save(&mut self, copy: &mut KeyCopy, logged: Box<Logged>, failure: Failure) -> NextEffects<()> {
        if !failure.is_save_problem() {
            return Err(failure);
        }
        copy.has_disk_failed = matches!(failure, Failure::Disk(_) | Failure::Files(FilesError::Disk(_)));
        match failure {
            Failure::Files(FilesError::TooLarge(_)) => {
                self.report(&logged, SaveProblemKind::TooLarge, failure)
            }
            _ if copy.has_disk_failed => self.report(&logged, SaveProblemKind::Failing, failure),
            _ => self.then(ClosePhase::ReportProbed(logged, failure), vec![FilesEffect::Probe]),
        }
    }

    fn report(&mut self, logged: &Logged, kind: SaveProblemKind, failure: Failure) -> NextEffects<()> {
        let effects = logged.report(kind, &failure);
        self.then(ClosePhase::Fail(failure), effects)
    }
}

/// The final save as the note alone describes it. That needs a vacant copy of this boot that is not uploaded yet.
fn plan_without_controller(copy: &KeyCopy) -> Option<SavePlan> {
    let facts = &copy.note.as_ref()?.facts;
    let generation = facts.opened?;
    let is_uploaded = matches!(copy.vacancy()?.final_save, FinalSave::Uploaded { .. });
    (!is_uploaded && facts.boot_id == copy.boot.id && facts.data_id == copy.boot.data_id).then(|| SavePlan {
        tenant: Tenant { cluster_id: None, epoch: generation.epoch },
        generation,
        // The note's base may be so far behind the head that its objects are being deleted.
        parent: facts.base.max(copy.last_committed),
        reuses: copy.last_committed >= facts.base,
    })
}

fn upload(copy: &mut KeyCopy, plan: SavePlan) -> Result<Vec<FilesEffect>> {
    match &copy.vacate().final_save {
        FinalSave::TooLarge(limit) => Err(FilesError::TooLarge(limit.clone()).into()),
        _ => Ok(vec![FilesEffect::UploadFinal(plan)]),
    }
}

/// Remembers the outcome of an upload, so that a later attempt need not repeat it.
fn keep_upload(copy: &mut KeyCopy, plan: &SavePlan, outcome: Result<FilesEvent>) -> Result<Save> {
    if let Err(Failure::Files(FilesError::TooLarge(limit))) = &outcome {
        copy.vacate().final_save = FinalSave::TooLarge(limit.clone());
    }
    let save = outcome?.save().ok_or(Failure::Changed)?;
    copy.vacate().final_save = FinalSave::Uploaded { save, parent: plan.parent, reuses: plan.reuses };
    copy.backlog.uploaded = Some((save.id, plan.parent));
    Ok(save)
}
