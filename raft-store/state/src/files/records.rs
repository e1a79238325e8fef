//! The stores of keys' files, and what their replicas must hold. A key's record is [`holdfast_types::files::FilesRecord`].

use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_tables::old_levels::FORMAT_LEVEL_LATE_HOMES;
use holdfast_types::files::{Generation, Handover, Save, SaveId, Voters};

/// What holds a key while an operator replaces its files.
pub const RESERVED_BY: &str = "holdfast files";
/// Stands in place of the template of files that a tenant's own program had last. No template can have this name.
pub const TENANTS_PROGRAM: &str = "(a tenant's program)";

impl OneVersion for ReplicasRecord {}
impl OneVersion for RequiredSave {}

/// `meta/copies`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReplicasRecord {
    pub voters: Voters,
    /// The log index of the last change to a [`RequiredSave`], or 0.
    pub last_save_index: u64,
    /// A member whose promotion or removal need not wait for the replicas, and until when.
    pub accepted_loss: Option<(u64, u64)>,
}

impl ReplicasRecord {
    /// A replica that is complete up to this log index lacks nothing.
    pub fn last_index(&self) -> u64 {
        self.voters.index.max(self.last_save_index)
    }
}

/// `required_saves/{namespace}\0{name}`: the save that every replica must hold, and the saves that it keeps.
///
/// It is the head of the key's record, except after a take-over: it is then the newest save that was found,
/// and the record may be older or missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequiredSave {
    /// Of its entry in `required_save_log`.
    pub index: u64,
    /// Absent if the key has moved to another store, or a take-over has found nothing of it.
    pub save: Option<Save>,
    /// The key has moved to another store, so the replicas delete what they have of it.
    pub has_moved: bool,
    /// A take-over may have missed later saves, and no start has been told yet.
    pub may_have_lost: bool,
}

appended_field!(FilesStoreRecord, given_up_by: Option<String>, late_index: u64);

/// `files_stores/{url}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct FilesStoreRecord {
    /// The cluster that wrote this record. A restored cluster has another id, and so does not own the store.
    pub cluster_id: String,
    pub epoch: u64,
    /// The data ids of drones that may have unsaved files from an earlier epoch; at most [`crate::files::FILES_AWAITED_MAX`].
    pub awaited: Vec<String>,
    /// Until when starts wait for those.
    pub awaited_until_ms: u64,
    /// How many keys have begun in it.
    pub keys: u64,
    /// The size of their heads together.
    pub bytes: u64,
    /// How often one of them has gone on without its home.
    pub losses: u64,
    /// The id of the last cluster whose operator has given up a drone that might have brought files from an
    /// earlier epoch.
    pub given_up_by: Option<String>,
    /// The log index at which a drone last turned up after starts had stopped waiting. An earlier start may
    /// have missed its saves.
    pub late_index: u64,
}

impl FilesStoreRecord {
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.awaited.is_empty() || now_ms >= self.awaited_until_ms
    }

    /// For the start with this token; `None` for one that is still to come.
    pub fn handover(&self, now_ms: u64, format_level: u32, token: Option<u64>) -> Handover {
        match () {
            () if !self.is_settled(now_ms) => Handover::Pending,
            () if format_level < FORMAT_LEVEL_LATE_HOMES => Handover::Unchecked,
            () if !self.awaited.is_empty() || token.is_some_and(|token| token < self.late_index) => {
                Handover::Overdue
            }
            () if self.given_up_by.as_ref() == Some(&self.cluster_id) => Handover::GivenUp,
            () => Handover::Complete,
        }
    }
}

impl OneVersion for Undo {}

/// `undos/{namespace}\0{name}`: the save to restore if a key's first backend of a version never serves. It outlasts a
/// trial, and that backend's record. A row that has become void may stay until another is added.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Undo {
    pub backend_id: String,
    /// The generation in which that backend writes.
    pub generation: Generation,
    /// The save with all that was written before that backend started.
    pub save: SaveId,
}

impl Undo {
    /// The token under which a drone restores the save. No holder has it: tokens are log indexes, and the backend opened the
    /// record in a separate entry.
    pub fn restoring_token(&self) -> u64 {
        self.generation.token.saturating_add(1)
    }
}
