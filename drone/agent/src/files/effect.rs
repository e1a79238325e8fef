//! The effects that operations on files request, and the events that they get back.

use super::failure::{Failure, Result};
use super::note::{NoteUpdate, WorkingCopyMeta};
use holdfast_api::files_socket::{FilesReply, KeyFiles};
use holdfast_types::files::{
    FilesChange, FilesRecord, Generation, Save, SaveFormat, SaveId, SaveProblemKind,
};
use std::ops::ControlFlow;
use std::time::Duration;

/// The effects to carry out next, or the result of the operation.
pub type NextEffects<T> = Result<ControlFlow<T, Vec<FilesEffect>>>;

/// An IO action of an operation. Each yields [`FilesEvent::Done`] unless its comment names another event.
#[derive(Debug)]
pub enum FilesEffect {
    Pause(Duration),
    /// Reads the record of the key's files from a controller, and yields `Logged`.
    Read,
    /// Reads the record like `Read`, but with a short timeout.
    ReadBriefly,
    /// Like `Read`, but fails if this cluster is not the store's owner, which alone may write saves to it.
    ReadOwned,
    /// Proposes a change of the files record in the given epoch. Yields `Logged` even if it is refused.
    Propose(u64, FilesChange),
    /// Proposes a change like `Propose`, but fails with [`Failure::Changed`] unless the verdict is `Done`.
    Apply(u64, FilesChange),
    /// Commits a save of a backend's changes like `Apply`, and counts it in the metrics.
    Commit(u64, FilesChange),
    /// Rereads the working copy's metadata file, since the operator may have deleted or replaced the copy.
    Refresh,
    WriteNote(NoteUpdate),
    /// Schedules a sync of the file system.
    RequestSync,
    /// Yields an `Answer`: whether this backend is still supervised or has a guard.
    FindBackend(String),
    /// Checks whether a write of the last backend may still be in flight, unless that is already known.
    CheckStrayWriters,
    /// Counts, in `Backlog::setbacks`, a backend start that delays the key's pending save. Does nothing while
    /// an upload is running.
    CountSetback,
    /// Forgets any pending save and its upload, and deletes the working copy or sets it aside.
    GiveUp {
        is_unsaved: bool,
    },
    /// Yields the key's newest `Save` in the store. Fails unless the given cluster owns the store.
    FindLargest(Tenant),
    /// Yields an `Answer`: whether the working copy equals this save, or is empty if there is none.
    Compare(Option<SaveId>),
    /// Yields an `Answer`: whether the working copy was rolled back, so that a file is older than in the save
    /// `head`. Reads the store only if the copy's metadata predates `head`, or a file looks restored.
    CheckRollback {
        head: SaveId,
        is_note_behind: bool,
    },
    /// Downloads this save as the key's working copy, with this metadata. Reports the save if it is damaged.
    Download(Tenant, Option<Save>, Box<WorkingCopyMeta>),
    /// Checks that this drone can write to the store.
    Probe,
    /// Rechecks a failing store, and fails unless it is usable.
    Heal(Tenant),
    /// Fails if the store is known to have another owner.
    FailIfDisowned,
    /// Records that the key lost its unsaved writes and resumed from the given save: uploads a copy of that
    /// save with the kind `Resume`, and yields the new `Save`.
    UploadMarker(Generation, Option<SaveId>),
    /// Uploads the whole working copy as a save of kind `End`. Yields that `Save`, or none if it is skipped.
    UploadFinal(SavePlan),
}

#[derive(Debug)]
pub enum FilesEvent {
    Done,
    Logged(Box<Logged>),
    Save(Option<Save>),
    Answer(bool),
}

impl FilesEvent {
    pub(super) fn logged(self) -> Result<Box<Logged>> {
        if let Self::Logged(logged) = self { Ok(logged) } else { Err(Failure::Changed) }
    }

    pub(super) fn save(self) -> Option<Save> {
        if let Self::Save(save) = self { save } else { None }
    }

    pub(super) fn is_yes(&self) -> bool {
        matches!(self, Self::Answer(true))
    }
}

impl From<Logged> for FilesEvent {
    fn from(logged: Logged) -> Self {
        Self::Logged(Box::new(logged))
    }
}

/// The cluster for which the drone uses the store. If `cluster_id` is unknown, `epoch` identifies it, since
/// that number grows whenever the store gets a new owner.
#[derive(Debug, Clone)]
pub struct Tenant {
    pub cluster_id: Option<String>,
    pub epoch: u64,
}

impl Tenant {
    pub fn of(reply: &FilesReply) -> Self {
        Self { cluster_id: Some(reply.cluster_id.clone()), epoch: reply.epoch }
    }
}

#[derive(Debug, Clone)]
pub struct SavePlan {
    pub tenant: Tenant,
    pub generation: Generation,
    pub parent: Option<SaveId>,
    /// Whether the save may reuse its parent's blocks.
    pub reuses: bool,
    /// The save format to write. A save on top of one in format 2 always has format 2.
    pub format: SaveFormat,
    /// Whether to skip a final save if the working copy equals the parent.
    pub may_skip: bool,
}

/// The record of one key's files, as read from the Raft log.
#[derive(Debug)]
pub struct Logged {
    /// The controller's reply, such as the store's epoch. The key's entry has moved to the fields below.
    pub log: FilesReply,
    pub record: FilesRecord,
    pub held_by: Option<u64>,
    /// The key's files are in a different store than this drone's.
    pub is_foreign: bool,
}

impl Logged {
    /// Extracts the key's record from a reply. Files that were deleted in another store give an empty record.
    pub fn of(mut log: FilesReply, store: &str) -> Result<Self> {
        let KeyFiles { mut record, held_by, .. } = log.keys.pop().ok_or(Failure::Changed)?;
        let is_foreign = |record: &FilesRecord| !record.store.is_empty() && record.store != store;
        if is_foreign(&record) && record.is_deleted() {
            record = FilesRecord::default();
        }
        Ok(Self { is_foreign: is_foreign(&record), log, record, held_by })
    }

    pub fn is_current(&self) -> bool {
        self.record.is_current(self.log.epoch)
    }

    pub(super) fn apply(&self, change: FilesChange) -> FilesEffect {
        FilesEffect::Apply(self.log.epoch, change)
    }

    /// Returns the effect that reports a save problem, unless the record already has one of this kind.
    pub(super) fn report(&self, kind: SaveProblemKind, why: impl ToString) -> Vec<FilesEffect> {
        let save_problem =
            FilesChange::SaveProblem { generation: self.record.generation, kind, message: why.to_string() };
        if self.record.has_save_problem(kind) { vec![] } else { vec![self.apply(save_problem)] }
    }

    pub(super) fn plan(&self) -> SavePlan {
        let FilesRecord { generation, is_damaged, format, .. } = self.record;
        let tenant = Tenant { epoch: generation.epoch, ..Tenant::of(&self.log) };
        SavePlan {
            tenant,
            generation,
            parent: self.record.head_id(),
            reuses: !is_damaged,
            format,
            may_skip: false,
        }
    }

    /// Returns the effect that finds the key's latest save in the store, if the files record predates the
    /// store's current owner and so may be stale. Otherwise returns no effect.
    pub(super) fn find_head(&self) -> Vec<FilesEffect> {
        if self.is_current() { vec![] } else { vec![FilesEffect::FindLargest(Tenant::of(&self.log))] }
    }
}
