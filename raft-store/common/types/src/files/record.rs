//! The replicated record of a key's files, and the rules for where the key may start.

use super::{Checkpoints, Generation, OnLoss, Save, SaveFormat, SaveId, SaveKind};
use crate::added_fields::{decode_added_and_option, encode_added};
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The record of a key's files, which outlives backends. The default stands for a key without a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FilesRecord {
    /// The URL of the store that holds the key's saves.
    pub store: String,
    /// The generation of the last writer. See [`Self::is_current`].
    pub generation: Generation,
    /// The last committed save.
    pub head: Option<Save>,
    /// The drone that last wrote the files.
    pub home: Option<Home>,
    /// The record is *open*: the home drone may have writes that the last committed save lacks.
    pub is_open: bool,
    /// The latest writer whose writes may be lost. Those of later writers are saved or still on their drone.
    pub abandoned: Generation,
    /// The key has resumed without a lost drone's writes, and needs a new save before its backend starts.
    /// Otherwise a late upload by the lost drone could become the newest save in the store.
    pub needs_marker: bool,
    /// A stored object of the last committed save is missing or corrupt. The next save reuses nothing.
    pub is_damaged: bool,
    /// Why the key's home drone has not saved its changes.
    #[serde(rename = "trouble")]
    pub save_problem: Option<SaveProblem>,
    /// The last time that the key resumed without its home drone's unsaved writes.
    pub loss: Option<Loss>,
    /// The next garbage collection, which deletes objects that no retained save needs.
    pub collection: Option<Collection>,
    /// The save format that any drone must support to work on the key. It is never lowered, even when the
    /// files are deleted, since their objects stay until they are collected.
    #[serde(default, skip_serializing_if = "SaveFormat::is_v1")]
    pub format: SaveFormat,
    #[serde(default, skip_serializing_if = "Checkpoints::is_empty")]
    pub checkpoints: Checkpoints,
}

impl Encode for FilesRecord {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (&self.store, self.generation).encode(encoder)?;
        encode_added(&self.format, encoder)?;
        self.head.encode(encoder)?;
        encode_added(&self.checkpoints, encoder)?;
        (&self.home, self.is_open, self.abandoned, self.needs_marker, self.is_damaged).encode(encoder)?;
        (&self.save_problem, &self.loss, self.collection).encode(encoder)
    }
}

impl<C> Decode<C> for FilesRecord {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (store, generation) = Decode::decode(decoder)?;
        let (format, head) = decode_added_and_option(decoder)?;
        let (checkpoints, home) = decode_added_and_option(decoder)?;
        let (is_open, abandoned, needs_marker, is_damaged) = Decode::decode(decoder)?;
        let (save_problem, loss, collection) = Decode::decode(decoder)?;
        Ok(Self {
            store,
            generation,
            head,
            home,
            is_open,
            abandoned,
            needs_marker,
            is_damaged,
            save_problem,
            loss,
            collection,
            format,
            checkpoints,
        })
    }
}

bincode::impl_borrow_decode!(FilesRecord);

/// The drone, identified by its data directory, that last wrote a key's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Home {
    pub cluster: String,
    pub drone: String,
    pub data_id: String,
    /// When the drone became the writer of the key's files, in cluster time.
    pub since_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct SaveProblem {
    pub kind: SaveProblemKind,
    pub message: String,
    pub since_ms: u64,
    /// A backend on another drone that is waiting to start without the unsaved writes: its fencing token, and
    /// when it began to wait.
    pub claim: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub enum SaveProblemKind {
    /// The key's home drone cannot write to the store, or cannot read its own disk.
    Failing,
    /// The directory exceeds a limit. The key stays on its home drone.
    TooLarge,
    /// The key's home drone has no usable working copy.
    Missing,
    /// The drone can reach the store, but has not saved yet. The key stays on it: moving would not help.
    Pending,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Loss {
    pub at_ms: u64,
    pub drone: String,
    /// The save that the key resumed from. `None` if nothing was ever saved.
    pub resumed_from: Option<Save>,
}

/// A scheduled garbage collection. From `at_ms` on, stored objects older than the save `anchor` may be
/// deleted, unless `anchor` or an earlier save that it retains needs them. This is safe because `anchor` was
/// the latest save an hour or more before `at_ms`, so downloads of older saves have had time to finish, and
/// because a save older than the latest cannot be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Collection {
    pub at_ms: u64,
    pub anchor: SaveId,
}

/// The liveness of a record's home drone, according to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HomeState {
    /// The drone was heard from within the key's ttl.
    Present,
    /// The drone was silent for the key's ttl, or another data directory has taken its name.
    Gone,
    /// An operator has declared the drone lost.
    Declared,
}

/// The drones on which a free key may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartScope {
    /// Any drone that uses the key's store, preferably the one that last wrote the files.
    Anywhere,
    OnlyAtHome,
    /// The key cannot start until its home drone has saved the files, can start the key, or is lost.
    Unavailable,
}

impl FilesRecord {
    /// Returns true if the record was written in the store's `epoch`. Otherwise it may come from an old
    /// backup, and the store or a drone may have newer files.
    pub fn is_current(&self, epoch: u64) -> bool {
        self.generation.epoch == epoch
    }

    pub fn head_id(&self) -> Option<SaveId> {
        self.head.map(|head| head.id)
    }

    /// Returns true if the drone's data directory `data_id` may have writes that the last save lacks.
    pub fn is_open_at(&self, data_id: &str) -> bool {
        self.is_open && self.home.as_ref().is_some_and(|home| home.data_id == data_id)
    }

    /// Returns true if the files were deleted, and no backend has opened them since.
    pub fn is_deleted(&self) -> bool {
        !self.is_open && self.head.is_some_and(|head| head.kind == SaveKind::Delete)
    }

    pub fn has_content(&self) -> bool {
        self.head.is_some_and(|head| head.kind != SaveKind::Delete)
    }

    /// Returns the last save if a backend that changed nothing can reuse it as its final save. It must be a
    /// final save itself: to the next start or a restored cluster, other kinds can mean unsaved writes or a
    /// rollback.
    pub fn reusable_head(&self) -> Option<SaveId> {
        let needs_save = self.format < SaveFormat::V2
            || self.is_damaged
            || self.needs_marker
            || self.has_save_problem(SaveProblemKind::Missing);
        self.head.filter(|head| head.kind == SaveKind::End && !needs_save).map(|head| head.id)
    }

    /// Returns true if an operator deleted the files in store epoch `epoch`, later than generation `written`.
    pub fn has_deleted(&self, written: Generation, epoch: u64) -> bool {
        self.head.is_some_and(|head| {
            head.kind == SaveKind::Delete && head.id.generation.epoch == epoch && head.id.generation > written
        })
    }

    pub fn has_save_problem(&self, kind: SaveProblemKind) -> bool {
        self.save_problem.as_ref().is_some_and(|save_problem| save_problem.kind == kind)
    }

    /// Returns the latest save. That is the record's own, so that a store that lacks saves never rolls the
    /// files back. But a record that predates `epoch` may be from a backup, so then `largest`, the store's
    /// newest save, wins if it is newer.
    pub fn head_by(&self, epoch: u64, largest: Option<Save>) -> Option<Save> {
        let newer = largest.filter(|save| !self.is_current(epoch) && Some(save.id) > self.head_id());
        newer.or(self.head)
    }

    /// Returns true if the key may resume at once without its home drone's unsaved writes.
    pub(super) fn may_resume(&self, on_loss: OnLoss, home: HomeState) -> bool {
        let is_lost = home == HomeState::Gone || self.has_save_problem(SaveProblemKind::Missing);
        home == HomeState::Declared || (is_lost && on_loss == OnLoss::Resume)
    }

    /// Returns true if another drone may, after a wait, take the key from a live home drone that cannot save.
    pub(super) fn may_be_claimed(&self, on_loss: OnLoss) -> bool {
        on_loss == OnLoss::Resume && self.has_save_problem(SaveProblemKind::Failing)
    }

    /// Returns where the key may start. `can_start` says whether its home drone can start it now, and
    /// `has_failed` whether the last start there has failed.
    pub fn start_scope(
        &self,
        on_loss: OnLoss,
        home: HomeState,
        can_start: bool,
        has_failed: bool,
    ) -> StartScope {
        if !self.is_open || self.may_resume(on_loss, home) {
            return StartScope::Anywhere;
        }
        let can_start =
            can_start && home == HomeState::Present && !self.has_save_problem(SaveProblemKind::Missing);
        match (can_start, has_failed) {
            (true, false) => StartScope::OnlyAtHome,
            _ if self.may_be_claimed(on_loss) => StartScope::Anywhere,
            // The last start on the home drone failed. Retry there if it cannot save, since only it has the
            // unsaved writes. Otherwise wait for its final save, which lets the key start anywhere.
            (true, true) if self.save_problem.is_some() => StartScope::OnlyAtHome,
            _ => StartScope::Unavailable,
        }
    }
}
