//! Decides whether a working copy is usable, before a backend starts on it or its final save is made. The
//! steps are `compare`, `verify`, then `judge`.
//!
//! A power loss can keep any subset of unsynced writes, such as a deletion without the replacement file.
//! Afterwards a working copy is usable only if it is unchanged since its last sync, or equals the last save.
//!
//! A backup or snapshot can roll back all or part of a working copy. A copy is therefore checked against the
//! key's last save (the *head*), unless it is open and this process has made its saves.

use super::effect::{FilesEffect, FilesEvent, Logged};
use super::failure::{Failure, Result};
use super::note::NoteUpdate;
use super::working_copy::WorkingCopy;
use holdfast_types::files::{FilesChange, Save, SaveId, SaveKind, SaveProblemKind, WorkingCopyVerdict};

/// The files record and the last save against which a working copy is checked.
pub(super) struct Review {
    pub(super) logged: Box<Logged>,
    /// The key's latest save, which becomes the parent of the next one.
    pub(super) head: Option<Save>,
    is_rolled_back: bool,
}

impl Review {
    /// Begins the check of a working copy. `found` is the result of [`Logged::find_head`].
    pub(super) fn new(logged: Box<Logged>, found: FilesEvent) -> Self {
        Self { head: logged.record.head_by(logged.log.epoch, found.save()), logged, is_rolled_back: false }
    }

    pub(super) fn head_id(&self) -> Option<SaveId> {
        self.head.map(|head| head.id)
    }

    /// Returns the id of the key's last save, or `None` if that save marks a deletion.
    pub(super) fn content(&self) -> Option<SaveId> {
        self.head.filter(|head| head.kind != SaveKind::Delete).map(|head| head.id)
    }

    pub(super) fn is_open_here(&self, copy: &WorkingCopy) -> bool {
        self.logged.record.is_open_at(&copy.boot.data_id)
    }

    /// Returns the key's last save if it proves that the writer named in the files record has finished or
    /// been replaced. That can happen when the record was restored from a backup.
    pub(super) fn outdating_head(&self) -> Option<Save> {
        self.head.filter(|head| head.outdates(self.logged.record.generation))
    }

    fn may_be_torn(&self, copy: &WorkingCopy) -> bool {
        !self.logged.is_foreign
            && copy.note.as_ref().is_some_and(|note| note.facts.needs_comparison(self.head, copy.here()))
    }

    /// Compares the working copy with the last save if a power loss or a rollback may have altered it.
    pub(super) fn compare(&self, copy: &WorkingCopy) -> Vec<FilesEffect> {
        if self.may_be_torn(copy) {
            return vec![FilesEffect::Compare(self.content())];
        }
        let (Some(head), Some(note)) = (self.content(), &copy.note) else { return vec![] };
        let is_usable =
            matches!(self.copy_verdict(copy), Some(WorkingCopyVerdict::Home | WorkingCopyVerdict::Equal));
        let is_watched = note.is_open() && copy.own_saves.is_some();
        let check = FilesEffect::CheckRollback { head, is_note_behind: note.facts.base < Some(head) };
        if is_usable && !is_watched { vec![check] } else { vec![] }
    }

    /// Handles the result of [`Self::compare`]. After a reboot, a copy equal to the last save is intact.
    pub(super) fn verify(&mut self, copy: &mut WorkingCopy, answer: bool) -> Vec<FilesEffect> {
        let mut effects = Vec::new();
        if !self.may_be_torn(copy) {
            self.is_rolled_back = answer;
        } else if answer {
            if self.is_open_here(copy) {
                copy.may_be_open = true;
                effects = self.report_reboot(copy);
            }
            // If the files record may be from a backup, keep the copy's open mark: it may need a `Reopen`.
            let opened = if self.logged.is_current() { None } else { copy.opened() };
            let update = copy.note_update(self.head_id(), opened);
            effects.push(FilesEffect::WriteNote(NoteUpdate { is_verified: true, ..update }));
        }
        effects
    }

    /// Returns the effect that reports a reboot of this machine, if the working copy was open during it.
    pub(super) fn report_reboot(&self, copy: &WorkingCopy) -> Vec<FilesEffect> {
        let record = &self.logged.record;
        let has_rebooted = copy.open_note().is_some_and(|note| note.facts.boot_id != copy.boot.id);
        let is_news = has_rebooted && self.logged.is_current() && record.abandoned < record.generation;
        let rebooted = FilesChange::Rebooted { generation: record.generation, head: record.head_id() };
        if is_news { vec![self.logged.apply(rebooted)] } else { vec![] }
    }

    pub(super) fn copy_verdict(&self, copy: &WorkingCopy) -> Option<WorkingCopyVerdict> {
        let note = copy.note.as_ref()?;
        let Logged { log, record, is_foreign, .. } = &*self.logged;
        Some(match *is_foreign {
            true if note.is_open() => WorkingCopyVerdict::Unsaved,
            true => WorkingCopyVerdict::Outdated,
            false if self.is_rolled_back || copy.has_forgotten(self.head) => WorkingCopyVerdict::Unsaved,
            false => note.facts.copy_verdict(record, self.head, log.epoch, copy.here()),
        })
    }

    /// Returns how the working copy relates to the last save, or `None` if it is absent or gets discarded as
    /// unusable. Reports a loss if this drone should have the key's unsaved files but does not. Call this
    /// before any download, which would hide that loss.
    pub(super) fn judge(
        &self,
        copy: &mut WorkingCopy,
    ) -> (Result<Option<WorkingCopyVerdict>>, Vec<FilesEffect>) {
        let logged = &self.logged;
        if self.may_be_torn(copy) && !logged.is_current() {
            // A power loss may have corrupted the copy, but a files record from a backup may not show this
            // drone as the writer. Register as the writer first, so that the loss can be reported.
            copy.may_be_open = true;
            return (Err(Failure::Changed), vec![logged.apply(FilesChange::Reopen { head: self.head })]);
        }
        let mut verdict = self.copy_verdict(copy);
        let mut effects = Vec::new();
        if let Some(useless) =
            verdict.take_if(|it| matches!(it, WorkingCopyVerdict::Outdated | WorkingCopyVerdict::Unsaved))
        {
            effects.push(FilesEffect::GiveUp { is_unsaved: useless == WorkingCopyVerdict::Unsaved });
        }
        let expects_copy = self.is_open_here(copy) && self.outdating_head().is_none() && !logged.is_foreign;
        if let Some(head) = logged.record.reusable_head().filter(|head| Some(*head) == self.head_id())
            && verdict == Some(WorkingCopyVerdict::Equal)
            && expects_copy
        {
            // The files record says that this drone may have unsaved writes, as a restored record can, but
            // the copy equals the last save. Mark the files as fully saved, without a new save.
            let unchanged = FilesChange::Unchanged { generation: logged.record.generation, head };
            return (Err(Failure::Changed), vec![logged.apply(unchanged)]);
        }
        if verdict != Some(WorkingCopyVerdict::Home) && expects_copy {
            effects
                .extend(logged.report(SaveProblemKind::Missing, "the drone has no usable copy of the files"));
        }
        (Ok(verdict), effects)
    }
}
