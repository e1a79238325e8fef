//! Authorizes a drone's changes to a key's files. A drone's access token must not give access to keys that
//! never ran on that drone, or allow changes that need an administrator.
//!
//! [`FilesRecord::change`] verifies changes by the key's holder or last writer. Controllers check the rest.

use super::{FilesChange, FilesRecord, SaveKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sender<'a> {
    pub data_id: &'a str,
    /// One of the drone's backends holds the key.
    pub holds_key: bool,
    /// The drone may upload unsaved files after a restore: the cluster awaits this drone, or it is an admin.
    pub may_bring_files: bool,
    /// An administrator has given the drone a job to make exactly this change.
    pub has_job: bool,
}

impl FilesChange {
    /// Returns true if any drone may propose this change, regardless of the record.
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

    /// Returns true if `sender` may make this change to `record`. `epoch` is the store's epoch.
    pub fn is_permitted(&self, record: &FilesRecord, epoch: u64, sender: Sender<'_>) -> bool {
        let was_home = record.home.as_ref().is_some_and(|home| home.data_id == sender.data_id);
        let is_from_earlier_epoch = epoch > 1 && !record.is_current(epoch);
        match self {
            Self::Reopen { .. } => was_home || (is_from_earlier_epoch && sender.may_bring_files),
            Self::Damaged { .. } => sender.holds_key,
            Self::Replace { .. } => sender.has_job,
            // After a restore from a backup, the store may have a save that the record lacks, and the key's
            // last writer may commit it. So a `Commit` of any kind of save is allowed then.
            _ => self.is_always_permitted() || is_from_earlier_epoch,
        }
    }
}
