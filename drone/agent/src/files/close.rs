//! Closes a key's working copy after its backend has ended: checks it against the controllers' record of the
//! key's files, and saves it if it holds the latest ones.

use super::backlog::Backlog;
use super::effect::{FilesEffect, FilesEvent, Logged, NextEffects, SavePlan, Tenant};
use super::failure::{Failure, Result};
use super::review::Review;
use super::working_copy::{FinalSave, WorkingCopy};
use holdfast_types::files::SaveProblemKind::{Failing, Pending, TooLarge};
use holdfast_types::files::{
    FilesChange, FilesError, FilesRecord, Save, SaveFormat, SaveProblemKind, WorkingCopyVerdict,
};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Instant;

const IN_USE: Failure = Failure::NotYet("the key's backend may still be running");

/// The next step in closing a working copy. The copy's last backend is known to be gone from the step
/// `Compare` on, and in any step that holds a `SavePlan`.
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
    CloseUnused(Review, Result<Option<WorkingCopyVerdict>>),
    Reopen(Review),
    NoteReopened(Review),
    PlanSave(Box<Logged>),
    Upload(Box<Logged>),
    Commit(Box<Logged>),
    ReportProbed(Box<Logged>, Failure),
    /// Fail with this error after reporting it. If the report fails, the next attempt retries it.
    Fail(Failure),
    Finish,
}

/// One attempt to save an unused working copy, and to mark the key's files as closed in the Raft log.
pub struct WorkingCopyClose {
    /// Whether an upload may be attempted. False during the backoff after a failed one.
    is_due: bool,
    /// The store's ownership epoch and the key's files record, as read by this attempt.
    compared: Option<(u64, FilesRecord)>,
    phase: ClosePhase,
}

impl WorkingCopyClose {
    pub fn new(is_due: bool) -> Self {
        Self { is_due, compared: None, phase: ClosePhase::Refresh }
    }

    pub fn step(
        &mut self,
        copy: &mut WorkingCopy,
        outcome: Result<FilesEvent>,
        now: Instant,
    ) -> NextEffects<()> {
        use ClosePhase::*;
        match (std::mem::take(&mut self.phase), outcome) {
            (Refresh, Ok(_)) => self.emit(vec![FilesEffect::Refresh], Read),
            (Read, Ok(_)) => self.read(copy, now),
            // No controller replied. Upload the final save anyway, in case they never come back.
            (FindBackend(Some(plan)), Err(failure @ Failure::NoReply(_))) => {
                self.emit(upload(copy, plan.clone())?, KeepUpload(plan, failure))
            }
            (KeepUpload(plan, failure), outcome) => keep_upload(copy, &plan, outcome).and(Err(failure)),
            (FindBackend(_), Ok(event)) => self.find_backend(copy, event.logged()?),
            (Vacate(_), Ok(event)) if event.is_yes() => Err(IN_USE),
            (Vacate(logged), Ok(_)) => {
                self.compared = Some((logged.log.epoch, logged.record.clone()));
                copy.closed_head = logged.record.head;
                if copy.open_note().is_none() && copy.is_settled(logged.log.epoch, &logged.record) {
                    return self.emit(vec![], Finish);
                }
                copy.vacate();
                copy.await_sync(now);
                let mut effects = vec![FilesEffect::RequestSync];
                effects.extend(logged.find_head());
                self.emit(effects, Compare(logged))
            }
            (Compare(logged), outcome) => {
                copy.awaits_operator = outcome.as_ref().is_err_and(Failure::is_damage);
                let review = Review::new(logged, outcome?);
                self.emit(review.compare(copy), Verify(review))
            }
            (Verify(review) | Choose(review), Err(failure))
                if failure.is_save_problem() && review.logged.is_current() && review.is_open_here(copy) =>
            {
                self.report(&review.logged, Failing, failure)
            }
            (Verify(mut review), Ok(event)) => self.emit(review.verify(copy, event.is_yes()), Choose(review)),
            (Choose(review), Ok(_)) if review.copy_verdict(copy) == Some(WorkingCopyVerdict::Home) => {
                self.close_home(copy, review)
            }
            (Choose(review), Ok(_)) => self.emit(vec![FilesEffect::FailIfDisowned], Judge(review)),
            (Judge(review), Ok(_)) => {
                let (verdict, effects) = review.judge(copy);
                self.emit(effects, CloseUnused(review, verdict))
            }
            (CloseUnused(review, verdict), Ok(_)) => self.close_unused(copy, review, verdict?.is_some()),
            (Reopen(review), Ok(_)) => {
                // If the files record is up to date, this drone asks to write the files only to replace a
                // damaged save. That must wait until no backend holds the key.
                if review.logged.is_current() && review.logged.held_by.is_some() {
                    return Err(Failure::NotYet("the damaged save is replaced once the key is free"));
                }
                copy.may_be_open = true;
                let reopen = review.logged.apply(FilesChange::Reopen { head: review.head });
                self.emit(vec![reopen], NoteReopened(review))
            }
            (NoteReopened(review), Ok(event)) => {
                let after = event.logged()?;
                if !after.record.is_open_at(&copy.boot.data_id) || after.record.head != review.head {
                    return Err(Failure::Changed);
                }
                let update = copy.note_update(review.head_id(), Some(after.record.generation));
                self.emit(vec![FilesEffect::WriteNote(update)], PlanSave(after))
            }
            (PlanSave(logged), Ok(_)) => self.plan_save(copy, logged),
            (Upload(logged), outcome) => {
                let may_skip = copy.may_be_unchanged && logged.record.reusable_head().is_some();
                match outcome.and_then(|_| upload(copy, SavePlan { may_skip, ..logged.plan() })) {
                    Ok(effects) => self.emit(effects, Commit(logged)),
                    Err(failure) => self.fail_save(copy, logged, failure),
                }
            }
            (Commit(logged), Ok(FilesEvent::Save(None))) => self.close_unchanged(copy, &logged),
            (Commit(logged), outcome) => match keep_upload(copy, &logged.plan(), outcome) {
                Ok(save) => self.commit(copy, &logged, save),
                Err(failure) => self.fail_save(copy, logged, failure),
            },
            // The store lost the uploaded save before it was committed, so upload it again.
            (Finish, Err(failure)) if failure.is_damage() => {
                copy.vacate().final_save = FinalSave::Due;
                Err(failure)
            }
            // The upload failed but a test write worked, so the store may be nearly full. Another drone would
            // do no better, so report the problem as `Pending`: `Failing` would let the key move.
            (ReportProbed(logged, failure), Ok(_)) => self.report(&logged, Pending, failure),
            (ReportProbed(logged, failure), Err(_)) => self.report(&logged, Failing, failure),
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

    fn emit(&mut self, effects: Vec<FilesEffect>, next: ClosePhase) -> NextEffects<()> {
        self.phase = next;
        Ok(Continue(effects))
    }

    fn read(&mut self, copy: &mut WorkingCopy, now: Instant) -> NextEffects<()> {
        let mut effects = Vec::new();
        if copy.vacancy().is_some() {
            // Sync the copy to disk first: the machine may be shutting down while no controller replies.
            copy.await_sync(now);
            effects.push(FilesEffect::RequestSync);
        }
        let plan = if self.is_due { plan_without_controller(copy) } else { None };
        effects.push(if plan.is_some() { FilesEffect::ReadBriefly } else { FilesEffect::Read });
        self.emit(effects, ClosePhase::FindBackend(plan))
    }

    fn find_backend(&mut self, copy: &WorkingCopy, logged: Box<Logged>) -> NextEffects<()> {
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
        self.emit(copy.find_backend(), ClosePhase::Vacate(logged))
    }

    /// Saves a working copy that has the key's latest files. If the files record predates the store's current
    /// owner, first registers this drone as the files' writer again.
    fn close_home(&mut self, copy: &WorkingCopy, review: Review) -> NextEffects<()> {
        let logged = &review.logged;
        let mut effects = review.report_reboot(copy);
        if !logged.is_current() {
            return self.emit(effects, ClosePhase::Reopen(review));
        }
        // If the reply to a `Reopen` was lost, the copy's metadata still has the old store epoch. Fix that.
        if copy.opened().is_some_and(|opened| opened.epoch != logged.log.epoch) {
            let update = copy.note_update(review.head_id(), Some(logged.record.generation));
            effects.push(FilesEffect::WriteNote(update));
        }
        self.emit(effects, ClosePhase::PlanSave(review.logged))
    }

    /// Marks the key's files as closed without saving, since the copy equals the last save or is absent.
    fn close_unused(&mut self, copy: &WorkingCopy, review: Review, has_copy: bool) -> NextEffects<()> {
        let logged = &review.logged;
        let record = &logged.record;
        let mut effects = Vec::new();
        // A files record restored from a backup may say that the files are still open on this drone, although
        // a save in the store proves that their writer has finished or been replaced. Commit that save, so
        // that the record catches up with the store.
        let is_open_in_backup = !logged.is_current() && review.is_open_here(copy);
        if is_open_in_backup && let Some(save) = review.outdating_head() {
            effects.push(logged.apply(FilesChange::Commit { parent: record.head_id(), save }));
        }
        if copy.open_note().is_some() {
            effects.push(FilesEffect::WriteNote(copy.note_update(review.head_id(), None)));
        }
        // If the last save is damaged and this drone wrote it, save it again from the identical working copy.
        // Skip that if newer files may exist elsewhere.
        let was_home = record.home.as_ref().is_some_and(|home| home.data_id == copy.boot.data_id);
        let heals = has_copy && was_home && record.is_damaged && !record.is_open && logged.is_current();
        self.emit(effects, if heals { ClosePhase::Reopen(review) } else { ClosePhase::Finish })
    }

    /// Commits an earlier upload if it still follows the last save, and otherwise prepares a new upload.
    fn plan_save(&mut self, copy: &mut WorkingCopy, logged: Box<Logged>) -> NextEffects<()> {
        let record = &logged.record;
        let is_claimed = record.save_problem.as_ref().is_some_and(|problem| problem.claim.is_some());
        match copy.vacate().final_save {
            FinalSave::Uploaded { save, parent, reuses } => {
                let follows_head = save.id.generation == record.generation && parent == record.head_id();
                if follows_head && !(reuses && record.is_damaged) {
                    return self.commit(copy, &logged, save);
                }
                copy.vacate().final_save = FinalSave::Due;
            }
            _ if !self.is_due && !is_claimed => return Err(Failure::NotYet("the last upload has failed")),
            FinalSave::Due | FinalSave::TooLarge(_) => {}
        }
        let mut effects = Vec::new();
        if record.has_save_problem(Failing) && !copy.has_disk_failed {
            // While the problem is `Failing`, the key may move to another drone, so change it to `Pending`.
            effects.push(FilesEffect::Heal(Tenant::of(&logged.log)));
            effects.extend(logged.report(Pending, "the store has failed, and the save is being repeated"));
        }
        self.emit(effects, ClosePhase::Upload(logged))
    }

    fn close_unchanged(&mut self, copy: &mut WorkingCopy, logged: &Logged) -> NextEffects<()> {
        let head = logged.record.reusable_head().ok_or(Failure::Changed)?;
        copy.may_be_open = true;
        let close_note = FilesEffect::WriteNote(copy.note_update(Some(head), None));
        let unchanged = FilesChange::Unchanged { generation: logged.record.generation, head };
        self.emit(vec![close_note, logged.apply(unchanged)], ClosePhase::Finish)
    }

    fn commit(&mut self, copy: &mut WorkingCopy, logged: &Logged, save: Save) -> NextEffects<()> {
        copy.closed_head = Some(save);
        let commit = FilesChange::Commit { parent: logged.record.head_id(), save };
        let close_note = FilesEffect::WriteNote(copy.note_update(Some(save.id), None));
        self.emit(vec![FilesEffect::Commit(logged.log.epoch, commit), close_note], ClosePhase::Finish)
    }

    fn fail_save(
        &mut self,
        copy: &mut WorkingCopy,
        logged: Box<Logged>,
        failure: Failure,
    ) -> NextEffects<()> {
        if !failure.is_save_problem() {
            return Err(failure);
        }
        copy.has_disk_failed = matches!(failure, Failure::Disk(_) | Failure::Files(FilesError::Disk(_)));
        match failure {
            Failure::Files(FilesError::TooLarge(_)) => self.report(&logged, TooLarge, failure),
            _ if copy.has_disk_failed => self.report(&logged, Failing, failure),
            _ => self.emit(vec![FilesEffect::Probe], ClosePhase::ReportProbed(logged, failure)),
        }
    }

    fn report(&mut self, logged: &Logged, kind: SaveProblemKind, failure: Failure) -> NextEffects<()> {
        self.emit(logged.report(kind, &failure), ClosePhase::Fail(failure))
    }
}

/// Plans the final save without asking a controller. This works only for a working copy that was opened in
/// this boot, has no backend, and is not uploaded yet.
fn plan_without_controller(copy: &WorkingCopy) -> Option<SavePlan> {
    let facts = &copy.note.as_ref()?.facts;
    let generation = facts.opened?;
    let is_uploaded = matches!(copy.vacancy()?.final_save, FinalSave::Uploaded { .. });
    (!is_uploaded && facts.boot_id == copy.boot.id && facts.data_id == copy.boot.data_id).then(|| SavePlan {
        tenant: Tenant { cluster_id: None, epoch: generation.epoch },
        generation,
        // Use the newer of the two saves as the parent, since the older may have been garbage-collected.
        parent: facts.base.max(copy.last_committed),
        reuses: copy.last_committed >= facts.base,
        format: SaveFormat::V1,
        may_skip: false,
    })
}

fn upload(copy: &mut WorkingCopy, plan: SavePlan) -> Result<Vec<FilesEffect>> {
    copy.may_be_unchanged = false;
    match &copy.vacate().final_save {
        FinalSave::TooLarge(limit) => Err(FilesError::TooLarge(limit.clone()).into()),
        _ => Ok(vec![FilesEffect::UploadFinal(plan)]),
    }
}

/// Remembers the outcome of an upload, so that a later attempt need not repeat it.
fn keep_upload(copy: &mut WorkingCopy, plan: &SavePlan, outcome: Result<FilesEvent>) -> Result<Save> {
    if let Err(Failure::Files(FilesError::TooLarge(limit))) = &outcome {
        copy.vacate().final_save = FinalSave::TooLarge(limit.clone());
    }
    let save = outcome?.save().ok_or(Failure::Changed)?;
    copy.vacate().final_save = FinalSave::Uploaded { save, parent: plan.parent, reuses: plan.reuses };
    copy.backlog.uploaded = Some((save.id, plan.parent));
    Ok(save)
}
