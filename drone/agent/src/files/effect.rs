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
    /// Reads the record, and yields `Logged`.
    Read,
    /// Like `Read`, with a short timeout.
    ReadBriefly,
    /// Like `Read`, before a write to the key's files. Fails unless this cluster owns the store.
    ReadOwned,
    /// Proposes a change in the given epoch, and yields `Logged` regardless of the verdict.
    Propose(u64, FilesChange),
    /// Like `Propose`, but any verdict other than `Done` fails with [`Failure::Changed`].
    Apply(u64, FilesChange),
    /// Like `Apply`, for the commit of a backend's changes. Also counts the save in the metrics.
    Commit(u64, FilesChange),
    /// Reads the note again, since the operator may have deleted or replaced the working copy.
    Refresh,
    WriteNote(NoteUpdate),
    /// Schedules a sync of the file system.
    RequestSync,
    /// Yields an `Answer`: whether this backend is still supervised or has a guard.
    FindBackend(String),
    /// Checks whether a write of the last backend may still be in flight, unless that is already known.
    CheckStrayWriters,
    /// Counts a start on unsaved files as a setback, unless an upload is still running.
    CountSetback,
    /// Forgets the backlog with its upload, and deletes the working copy or sets it aside.
    GiveUp {
        is_unsaved: bool,
    },
    /// Checks the store's owner, and yields the key's `Save` with the largest id.
    FindLargest(Tenant),
    /// Yields an `Answer`: whether the working copy equals this save, or is empty if there is none.
    Compare(Option<SaveId>),
    /// Yields an `Answer`: whether the working copy differs from `head` and has an older entry. Reads the
    /// store only if `is_note_behind`, or if an entry was backdated after the note was written.
    CheckRollback {
        head: SaveId,
        is_note_behind: bool,
    },
    /// Downloads the given head as the key's working copy, with this note. Reports a damaged head to the log.
    Download(Tenant, Option<Save>, Box<WorkingCopyMeta>),
    /// Checks that this drone can write to the store.
    Probe,
    /// Rechecks a failing store, and fails unless it is usable.
    Heal(Tenant),
    /// Fails if the store is known to have another owner.
    FailIfDisowned,
    /// Copies the given parent to a save of kind `Resume`, and yields that `Save`.
    UploadMarker(Generation, Option<SaveId>),
    /// Uploads the whole working copy as a save of kind `End`. Yields that `Save`, or none if it is skipped.
    UploadFinal(SavePlan),
}

/// The result of a [`FilesEffect`].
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

/// The cluster for which the drone uses the store. Without a controller, the epoch alone identifies it.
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

/// The parameters of a save that is about to be uploaded.
#[derive(Debug, Clone)]
pub struct SavePlan {
    pub tenant: Tenant,
    pub generation: Generation,
    pub parent: Option<SaveId>,
    /// Whether the save may reuse its parent's blocks.
    pub reuses: bool,
    /// The format to write. A child of a save of format 2 always has format 2.
    pub format: SaveFormat,
    /// Whether to skip a final save if the working copy equals the parent.
    pub may_skip: bool,
}

/// One key's record, as read from the Raft log.
#[derive(Debug)]
pub struct Logged {
    /// The controller's reply, without its keys.
    pub log: FilesReply,
    pub record: FilesRecord,
    pub held_by: Option<u64>,
    /// The key's files are in a different store than this drone's.
    pub is_foreign: bool,
}

impl Logged {
    /// Extracts the key's record, which is empty if its files were deleted in a store other than `store`.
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

    /// Plans a save on top of the record's head.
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

    /// Returns the effect that finds the head in the store, if the record is not current.
    pub(super) fn find_head(&self) -> Vec<FilesEffect> {
        if self.is_current() { vec![] } else { vec![FilesEffect::FindLargest(Tenant::of(&self.log))] }
    }
}
