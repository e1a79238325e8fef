//! What the operations ask for, and what they are told.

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

/// Each yields [`FilesEvent::Done`], unless its comment names another event.
#[derive(Debug)]
pub enum FilesEffect {
    Pause(Duration),
    /// Reads the record, and yields `Logged`.
    Read,
    /// The same, but it soon gives up on a controller that does not reply.
    ReadBriefly,
    /// The same in order to write to the key's files, which needs a store that this cluster owns.
    ReadOwned,
    /// Proposes a change in an epoch, and yields `Logged` whatever the verdict is.
    Propose(u64, FilesChange),
    /// The same, but any other verdict than `Done` fails with [`Failure::Changed`].
    Apply(u64, FilesChange),
    /// Applies the commit of a backend's changes, and counts the save.
    Commit(u64, FilesChange),
    /// Reads the note again, since the operator may have deleted or replaced the working copy.
    Refresh,
    WriteNote(NoteUpdate),
    /// Has the file system synced soon.
    RequestSync,
    /// Yields an `Answer`: whether this backend still has a watch or a guard.
    FindBackend(String),
    /// Finds out whether a write of the last backend may still be in flight, unless that is known.
    CheckStrayWriters,
    /// Counts a start on unsaved files as a setback. During an upload there is no final save to cancel yet.
    CountSetback,
    /// Forgets the backlog with its upload, and deletes the working copy or sets it aside.
    GiveUp {
        is_unsaved: bool,
    },
    /// Checks the store's owner, and yields the key's largest `Save`.
    FindLargest(Tenant),
    /// Yields an `Answer`: whether the working copy equals this save, or is empty if there is none.
    Compare(Option<SaveId>),
    /// Yields an `Answer`: whether the working copy differs from `head` and has an entry that is older than there.
    /// The store is asked only if `is_note_behind`, or if an entry was backdated after the note was written.
    CheckRollback {
        head: SaveId,
        is_note_behind: bool,
    },
    /// Gives the key a working copy of this head with this note, and tells the log if the head is damaged.
    Download(Tenant, Option<Save>, Box<WorkingCopyMeta>),
    /// Shows that this drone can write to the store.
    Probe,
    /// Fails unless the store works, or works again.
    Heal(Tenant),
    /// Fails if the store is known to have another owner.
    FailIfDisowned,
    /// Copies this parent to a save of the kind `Resume`, and yields that `Save`.
    UploadMarker(Generation, Option<SaveId>),
    /// Uploads the whole working copy as a save of kind `End`. Yields that `Save`, or none if it is skipped.
    UploadFinal(SavePlan),
}

/// What an effect yields.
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

/// A save that is to be uploaded.
#[derive(Debug, Clone)]
pub struct SavePlan {
    pub tenant: Tenant,
    pub generation: Generation,
    pub parent: Option<SaveId>,
    /// Whether it may refer to the blocks of its parent.
    pub reuses: bool,
    /// The child of a save of format 2 has that format anyway.
    pub format: SaveFormat,
    /// A final save is not written if the working copy equals the parent.
    pub may_skip: bool,
}

/// What the log says of one key.
#[derive(Debug)]
pub struct Logged {
    /// Without its keys.
    pub log: FilesReply,
    pub record: FilesRecord,
    pub held_by: Option<u64>,
    /// The files are in another store than this drone's.
    pub is_foreign: bool,
}

impl Logged {
    /// `store` is this drone's store URL. A key whose files were deleted in another store has no record here.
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

    /// Tells the log why the home has not saved its changes, unless it knows.
    pub(super) fn report(&self, kind: SaveProblemKind, why: impl ToString) -> Vec<FilesEffect> {
        let save_problem =
            FilesChange::SaveProblem { generation: self.record.generation, kind, message: why.to_string() };
        if self.record.has_save_problem(kind) { vec![] } else { vec![self.apply(save_problem)] }
    }

    /// A save on top of the record's head.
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

    /// The store is asked for the save to build on only if the record is not current.
    pub(super) fn find_head(&self) -> Vec<FilesEffect> {
        if self.is_current() { vec![] } else { vec![FilesEffect::FindLargest(Tenant::of(&self.log))] }
    }
}
