//! What a drone knows of its working copy of a key's files, and what the working copy is good for.

use super::{FilesRecord, Generation, Save, SaveId, SaveProblemKind};
use serde::{Deserialize, Serialize};

/// The metadata file of a working copy, which is stored beside it, and is renamed and deleted with it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Note {
    /// The data directory and the boot in which it was written.
    pub data_id: String,
    pub boot_id: String,
    /// The save that the working copy equals, or has gone on from; `None` if it began empty.
    pub base: Option<SaveId>,
    /// The working copy may be ahead of its base, by writes of this generation or earlier ones. It is set
    /// after the log has opened the record, and is durable before a program starts. So a working copy never
    /// claims a generation that it did not get.
    pub opened: Option<Generation>,
    /// The file system was synced after the last write to the working copy, so a power loss leaves all of it.
    /// It is durably cleared before a program gets the working copy: one write after the sync can make a file
    /// system lose data that the sync had covered.
    pub is_synced: bool,
}

/// The drone that judges a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Here<'a> {
    pub data_id: &'a str,
    pub boot_id: &'a str,
}

/// What a working copy is good for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WorkingCopyVerdict {
    /// The current files, possibly ahead of the head. They must be saved unless a start continues on them.
    Home,
    /// The working copy equals the head.
    Equal,
    /// Safe to delete: all its content was saved, or deleted by an operator.
    Outdated,
    /// The working copy is unusable, but may have unsaved writes. It is set aside for the operator.
    Unsaved,
}

impl Note {
    /// `head` is the result of [`FilesRecord::head_by`], and `epoch` that of the store.
    pub fn copy_verdict(
        &self,
        record: &FilesRecord,
        head: Option<Save>,
        epoch: u64,
        here: Here<'_>,
    ) -> WorkingCopyVerdict {
        let is_current = record.is_current(epoch);
        // No one takes the place of an open home without a save that outdates it, so this holds for a record from a backup too.
        let is_home =
            record.is_open_at(here.data_id) && !head.is_some_and(|head| head.outdates(record.generation));
        let has_base = head.map(|head| head.id) == self.base;
        let is_whole = self.data_id == here.data_id && !self.may_be_torn(here);
        let Some(opened) = self.opened else {
            // A late `Reopen` may have opened the record after the store showed these files to be saved.
            let is_ahead = is_home && is_current && self.base > head.map(|head| head.id);
            if is_ahead && is_whole && !record.has_save_problem(SaveProblemKind::Missing) {
                return WorkingCopyVerdict::Home;
            }
            return match has_base && is_whole {
                // The record may have been closed without a save since the backup, and the key have run
                // elsewhere.
                true if !is_current && self.base.is_some() && self.base == record.reusable_head() => {
                    WorkingCopyVerdict::Equal
                }
                // The drone ended between the log's entry and its own note. A working copy in place of a
                // missing one is no such case.
                true if is_home && !record.has_save_problem(SaveProblemKind::Missing) => {
                    WorkingCopyVerdict::Home
                }
                true => WorkingCopyVerdict::Equal,
                false if self.has_lost_base(record, head, epoch) => WorkingCopyVerdict::Unsaved,
                false => WorkingCopyVerdict::Outdated,
            };
        };
        let written = head.map(|head| head.id.generation);
        let is_usable = written <= Some(opened) && is_whole;
        let is_closed = head.is_some_and(|head| head.closes(opened));
        let was_closed = is_current && written > Some(opened) && opened > record.abandoned;
        match () {
            () if is_usable && is_home => WorkingCopyVerdict::Home,
            () if is_usable && is_closed => WorkingCopyVerdict::Equal,
            () if is_usable && !is_current => WorkingCopyVerdict::Home,
            () if is_closed || was_closed || record.has_deleted(opened, epoch) => {
                WorkingCopyVerdict::Outdated
            }
            () => WorkingCopyVerdict::Unsaved,
        }
    }

    /// Whether the working copy was in use at a power loss, and would be usable otherwise. If its content
    /// equals the head, it is whole after all, and its note may be closed with the head as its base. An open
    /// record must first get [`super::FilesChange::Rebooted`].
    pub fn needs_comparison(&self, head: Option<Save>, here: Here<'_>) -> bool {
        self.data_id == here.data_id
            && self.may_be_torn(here)
            && self.opened.is_some_and(|opened| !head.is_some_and(|head| head.outdates(opened)))
    }

    /// The save that the working copy certainly equals.
    pub fn equal_save(&self, here: Here<'_>) -> Option<SaveId> {
        let is_whole = self.data_id == here.data_id && !self.may_be_torn(here);
        if is_whole && self.opened.is_none() { self.base } else { None }
    }

    /// Whether a take-over has gone on from an earlier save than the base, of which the working copy may be
    /// all that is left. The record has only its last loss, and one from before the take-over errs towards
    /// keeping.
    fn has_lost_base(&self, record: &FilesRecord, head: Option<Save>, epoch: u64) -> bool {
        let Some(base) = self.base.filter(|base| base.generation.epoch < epoch) else { return false };
        let went_on_from = match &record.loss {
            _ if !record.is_current(epoch) => head,
            _ if record.has_deleted(base.generation, epoch) => return false,
            Some(loss) => loss.resumed_from,
            None => return false,
        };
        went_on_from.map(|save| save.id) < Some(base)
    }

    fn may_be_torn(&self, here: Here<'_>) -> bool {
        self.boot_id != here.boot_id && !self.is_synced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::SaveKind;

    fn save(id: &str, kind: SaveKind) -> Option<Save> {
        Some(Save { id: id.parse().unwrap(), kind, as_of_ms: 0, bytes: 0, files: 0 })
    }

    #[test]
    fn a_closed_copy_that_a_take_over_has_passed_over_is_set_aside() {
        let base = "1-5-1".parse().ok();
        let note = Note { data_id: "d".into(), boot_id: "b".into(), base, opened: None, is_synced: true };
        let here = Here { data_id: "d", boot_id: "b" };
        let verdict = |record: &FilesRecord| note.copy_verdict(record, record.head, 2, here);
        for (found, expected) in
            [("1-4-9", WorkingCopyVerdict::Unsaved), ("1-6-1", WorkingCopyVerdict::Outdated)]
        {
            let mut record = FilesRecord { head: save(found, SaveKind::End), ..FilesRecord::default() };
            assert_eq!(verdict(&record), expected);
            record.note_lost_saves(record.head, 0);
            record.generation = Generation { epoch: 2, token: 9 };
            record.head = save("2-9-1", SaveKind::End);
            assert_eq!(verdict(&record), expected, "the key has run since");
            record.head = save("2-10-1", SaveKind::Delete);
            assert_eq!(verdict(&record), WorkingCopyVerdict::Outdated);
        }
    }
}
