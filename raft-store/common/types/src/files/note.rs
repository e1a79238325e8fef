//! A drone's metadata about its working copy of a key's files, and the rules for whether that copy is usable.

use super::{FilesRecord, Generation, Save, SaveId, SaveProblemKind};
use serde::{Deserialize, Serialize};

/// The metadata file of a working copy, which is stored beside it, and is renamed and deleted with it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Note {
    /// The data id and boot id of the drone that wrote the note.
    pub data_id: String,
    pub boot_id: String,
    /// The save that the working copy equals or is based on. `None` if it began empty.
    pub base: Option<SaveId>,
    /// The last writer that may have changed the working copy since the save `base`. The drone sets it before
    /// the backend starts, but only once the cluster has granted that generation, so it is accurate.
    pub opened: Option<Generation>,
    /// The file system was synced after the last write, so the working copy survives a power loss. Durably
    /// cleared before a backend starts, since one later write can make a file system lose synced data.
    pub is_synced: bool,
}

/// The data directory and boot of the drone that is checking whether a working copy is usable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Here<'a> {
    pub data_id: &'a str,
    pub boot_id: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WorkingCopyVerdict {
    /// The working copy is the current one, and may have writes that the last save lacks. The drone must
    /// either save it or start the key's backend on it.
    Home,
    /// The working copy equals the last committed save.
    Equal,
    /// The working copy is safe to delete: its content was saved, or an operator deleted the files.
    Outdated,
    /// The working copy is unusable, but may have unsaved writes. It is set aside for the operator.
    Unsaved,
}

impl Note {
    /// Classifies the working copy. `head` comes from [`FilesRecord::head_by`], and `epoch` is the store's.
    pub fn copy_verdict(
        &self,
        record: &FilesRecord,
        head: Option<Save>,
        epoch: u64,
        here: Here<'_>,
    ) -> WorkingCopyVerdict {
        let is_current = record.is_current(epoch);
        // Check whether this drone is still the key's writer. That works even if `record` is from a backup:
        // any drone that became the writer since would have made a save, which `head` would show.
        let is_home =
            record.is_open_at(here.data_id) && !head.is_some_and(|head| head.outdates(record.generation));
        let has_base = head.map(|head| head.id) == self.base;
        let is_whole = self.data_id == here.data_id && !self.may_be_torn(here);
        let Some(opened) = self.opened else {
            // A `Reopen` that is applied late sets `head` to the save that was the latest when it was sent.
            // If the working copy was saved in between, it is newer than `head`.
            let is_ahead = is_home && is_current && self.base > head.map(|head| head.id);
            if is_ahead && is_whole && !record.has_save_problem(SaveProblemKind::Missing) {
                return WorkingCopyVerdict::Home;
            }
            return match has_base && is_whole {
                // `record` is from a backup, and the key may have run on another drone after that backup. So
                // this copy is not `Home`: it equals the last final save, but may not be the newest copy.
                true if !is_current && self.base.is_some() && self.base == record.reusable_head() => {
                    WorkingCopyVerdict::Equal
                }
                // The record names this drone as the writer, so the copy is the current one. The drone only
                // stopped before it could set `self.opened`.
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

    /// Returns true if the machine rebooted while the working copy was in use, so the copy is usable only if
    /// its content equals the save `head`. The caller compares them, and if they are equal may mark the copy
    /// as unmodified. If the key's record is still open, it must first send [`super::FilesChange::Rebooted`].
    pub fn needs_comparison(&self, head: Option<Save>, here: Here<'_>) -> bool {
        self.data_id == here.data_id
            && self.may_be_torn(here)
            && self.opened.is_some_and(|opened| !head.is_some_and(|head| head.outdates(opened)))
    }

    /// Returns the save that the working copy is known to equal, if any.
    pub fn equal_save(&self, here: Here<'_>) -> Option<SaveId> {
        let is_whole = self.data_id == here.data_id && !self.may_be_torn(here);
        if is_whole && self.opened.is_none() { self.base } else { None }
    }

    /// Returns true if, after a restore from a backup, the key resumed from a save older than this copy's
    /// `base`. The copy may then be the only one with that data. `record` has only the key's last data loss,
    /// so a loss from before the restore can give a false positive, which merely keeps the working copy.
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
