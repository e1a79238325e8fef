//! Which changes a drone may ask for. Its token must not reach keys that were never placed on it, nor do what
//! needs an administrator.
//!
//! [`FilesRecord::change`] itself fences the changes of a start and of a home. The controller checks the
//! others before it proposes them.

use super::{FilesChange, FilesRecord, SaveKind};

/// The drone that asks for a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sender<'a> {
    pub data_id: &'a str,
    /// One of its backends holds the key.
    pub holds_key: bool,
    /// An administrator's take-over waits for its unsaved files, or it has an administrator's rights.
    pub may_bring_files: bool,
    /// An administrator has given it the job of making this very change.
    pub has_job: bool,
}

impl FilesChange {
    /// Whether any drone may propose it, whatever the record says.
    pub fn is_always_permitted(&self) -> bool {
        match self {
            Self::Open { .. }
            | Self::SaveProblem { .. }
            | Self::Rebooted { .. }
            | Self::Unchanged { .. }
            | Self::Collected { .. } => true,
            Self::Commit { save, .. } => save.kind == SaveKind::End || save.is_intermediate(),
            Self::Reopen { .. } | Self::Damaged { .. } | Self::Replace { .. } => false,
        }
    }

    /// `epoch` is that of the store.
    pub fn is_permitted(&self, record: &FilesRecord, epoch: u64, sender: Sender<'_>) -> bool {
        let was_home = record.home.as_ref().is_some_and(|home| home.data_id == sender.data_id);
        let is_from_earlier_epoch = epoch > 1 && !record.is_current(epoch);
        match self {
            Self::Reopen { .. } => was_home || (is_from_earlier_epoch && sender.may_bring_files),
            Self::Damaged { .. } => sender.holds_key,
            Self::Replace { .. } => sender.has_job,
            // The home of a record from a backup passes on whatever save it finds in the store.
            _ => self.is_always_permitted() || is_from_earlier_epoch,
        }
    }
}
