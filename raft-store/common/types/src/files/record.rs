//! What the log knows of a key's files, and where the key may start.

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
    /// The URL of its store.
    pub store: String,
    /// Of the last writer. See [`Self::is_current`].
    pub generation: Generation,
    /// The last committed save.
    pub head: Option<Save>,
    /// Where the files were written last.
    pub home: Option<Home>,
    /// The home may be ahead of the head.
    pub is_open: bool,
    /// Generations up to this one may have lost writes that were not saved. Those of later ones are in the head or at the open home.
    pub abandoned: Generation,
    /// A home was given up, and its late save could be the largest in the store. No program starts before another is committed.
    pub needs_marker: bool,
    /// An object of the head is missing or corrupt. The next save reuses nothing.
    pub is_damaged: bool,
    /// Why the home has not saved its changes.
    #[serde(rename = "trouble")]
    pub save_problem: Option<SaveProblem>,
    /// The last time that the key went on without its home.
    pub loss: Option<Loss>,
    /// The next deletion of objects that no kept save needs.
    pub collection: Option<Collection>,
    /// The format that the key's drone writes, and that any drone must read to work on the key. It is never
    /// lowered, not even when the files are deleted, since their objects stay until they are collected.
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

/// A drone's data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Home {
    pub cluster: String,
    pub drone: String,
    pub data_id: String,
    /// When it opened the record, in cluster time.
    pub since_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct SaveProblem {
    pub kind: SaveProblemKind,
    /// For people.
    pub message: String,
    pub since_ms: u64,
    /// The token of a start elsewhere that can read and write the store, and since when it has been waiting.
    pub claim: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub enum SaveProblemKind {
    /// The home cannot write to the store, or cannot read its own disk.
    Failing,
    /// The directory exceeds a limit. The key stays at home.
    TooLarge,
    /// The home has no usable working copy.
    Missing,
    /// The home can write to the store but has not saved yet. The key stays: no other drone would do better.
    Pending,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Loss {
    pub at_ms: u64,
    /// The name of the drone that was lost.
    pub drone: String,
    /// What the key went on from; `None` if nothing was ever saved.
    pub resumed_from: Option<Save>,
}

/// From `at_ms` on, objects older than `anchor` may go unless it, or a save that it keeps, needs them. The anchor was the head at
/// least an hour earlier, and no save that is older than the head can be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Collection {
    pub at_ms: u64,
    pub anchor: SaveId,
}

/// What the log knows of the drone that is a record's home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HomeState {
    /// The drone was heard within the key's ttl.
    Present,
    /// The drone was silent for that long, or its name belongs to another data directory now.
    Gone,
    /// An operator has declared it lost.
    Declared,
}

/// Where a free key may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartScope {
    /// On any drone of its store, preferably at home.
    Anywhere,
    OnlyAtHome,
    /// Nowhere, until its home has closed the record, can start it, or is lost.
    Unavailable,
}

impl FilesRecord {
    /// Whether it was written in this epoch of its store. Otherwise the store or a drone may have newer files: it may come from an old
    /// backup.
    pub fn is_current(&self, epoch: u64) -> bool {
        self.generation.epoch == epoch
    }

    pub fn head_id(&self) -> Option<SaveId> {
        self.head.map(|head| head.id)
    }

    /// Whether that data directory may have what the head lacks.
    pub fn is_open_at(&self, data_id: &str) -> bool {
        self.is_open && self.home.as_ref().is_some_and(|home| home.data_id == data_id)
    }

    /// Whether the files were deleted, and no backend has had them since.
    pub fn is_deleted(&self) -> bool {
        !self.is_open && self.head.is_some_and(|head| head.kind == SaveKind::Delete)
    }

    /// Whether it has a head that is not a deletion.
    pub fn has_content(&self) -> bool {
        self.head.is_some_and(|head| head.kind != SaveKind::Delete)
    }

    /// The head, if a home whose working copy equals it may close the record without a save. Only a final
    /// save qualifies, because the next start or a take-over acts on the other kinds.
    pub fn reusable_head(&self) -> Option<SaveId> {
        let needs_save = self.format < SaveFormat::V2
            || self.is_damaged
            || self.needs_marker
            || self.has_save_problem(SaveProblemKind::Missing);
        self.head.filter(|head| head.kind == SaveKind::End && !needs_save).map(|head| head.id)
    }

    /// Whether an operator has deleted, in this epoch, all that was written up to that generation.
    pub fn has_deleted(&self, written: Generation, epoch: u64) -> bool {
        self.head.is_some_and(|head| {
            head.kind == SaveKind::Delete && head.id.generation.epoch == epoch && head.id.generation > written
        })
    }

    pub fn has_save_problem(&self, kind: SaveProblemKind) -> bool {
        self.save_problem.as_ref().is_some_and(|save_problem| save_problem.kind == kind)
    }

    /// The save to start from. `largest` is the store's, which is needed only if the record is not current. A store that lacks the
    /// record's head must not turn the files back.
    pub fn head_by(&self, epoch: u64, largest: Option<Save>) -> Option<Save> {
        let newer = largest.filter(|save| !self.is_current(epoch) && Some(save.id) > self.head_id());
        newer.or(self.head)
    }

    /// Whether the open home may be given up at once.
    pub(super) fn may_resume(&self, on_loss: OnLoss, home: HomeState) -> bool {
        let is_lost = home == HomeState::Gone || self.has_save_problem(SaveProblemKind::Missing);
        home == HomeState::Declared || (is_lost && on_loss == OnLoss::Resume)
    }

    /// Whether a home that lives may be given up, once another drone has waited for it.
    pub(super) fn may_be_claimed(&self, on_loss: OnLoss) -> bool {
        on_loss == OnLoss::Resume && self.has_save_problem(SaveProblemKind::Failing)
    }

    /// `can_start`: the home takes the key. `has_failed`: the key's last start has failed there.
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
            // Without a problem the record is about to be closed, and then the key can try another drone.
            (true, true) if self.save_problem.is_some() => StartScope::OnlyAtHome,
            _ => StartScope::Unavailable,
        }
    }
}
