//! Records of stores, replicas and undos. A key's own record is [`holdfast_types::files::FilesRecord`].

use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_tables::old_levels::FORMAT_LEVEL_LATE_HOMES;
use holdfast_types::files::{Generation, Handover, Save, SaveId, Voters};

/// The holder name of the lock on a key while an operator replaces its files.
pub const RESERVED_BY: &str = "holdfast files";
/// The owner of files last used by a tenant's backend without a template. No template can have this name.
pub const TENANTS_PROGRAM: &str = "(a tenant's program)";

impl OneVersion for ReplicasRecord {}
impl OneVersion for RequiredSave {}

/// `meta/copies`: the voters and replicas of the built-in store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReplicasRecord {
    pub voters: Voters,
    /// The log index of the last change to a [`RequiredSave`], or 0.
    pub last_save_index: u64,
    /// An operator's consent to promote or remove a member although the store's replicas lack some saves: the
    /// member's id, and the time at which the consent expires.
    pub accepted_loss: Option<(u64, u64)>,
}

impl ReplicasRecord {
    /// Returns the log index of the last change to the voters or required saves, which replicas must reach.
    pub fn last_index(&self) -> u64 {
        self.voters.index.max(self.last_save_index)
    }
}

/// `required_saves/{namespace}\0{name}`: the save that every replica must hold, along with its history.
///
/// This is the key's last committed save, except after a restored cluster has taken over the store. It is
/// then the newest save that was found, and the key's record may be older or missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequiredSave {
    /// The log index of the key's entry in `required_save_log`.
    pub index: u64,
    /// `None` if the key has moved to another store, or a restored cluster found no save of it.
    pub save: Option<Save>,
    /// The key has moved to another store, so the replicas delete its saves.
    pub has_moved: bool,
    /// Whether the restore may have lost newer saves of the key. If so, its next start records a data loss.
    pub may_have_lost: bool,
}

appended_field!(FilesStoreRecord, given_up_by: Option<String>, late_index: u64);

/// `files_stores/{url}`: a store's owner, epoch and usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct FilesStoreRecord {
    /// The cluster that wrote this record. A restored cluster has another id, and so does not own the store.
    pub cluster_id: String,
    pub epoch: u64,
    /// Data ids of up to `FILES_AWAITED_MAX` drones that may have unsaved files of an earlier store epoch.
    pub awaited: Vec<String>,
    /// Until this time, starting a key waits for the `awaited` drones.
    pub awaited_until_ms: u64,
    /// The number of keys that have, or have had, files in the store.
    pub keys: u64,
    /// The total size of the keys' latest saves.
    pub bytes: u64,
    /// How many times a key has resumed without its home drone's unsaved writes.
    pub losses: u64,
    /// The id of the last cluster that, after its restore from a backup, gave up waiting for the files that a
    /// drone had left unsaved under the store's previous owner.
    pub given_up_by: Option<String>,
    /// The log index at which a drone last turned up late, after a cluster restored from a backup had stopped
    /// waiting for its unsaved files. Keys that started before this index may lack that drone's saves.
    pub late_index: u64,
}

impl FilesStoreRecord {
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.awaited.is_empty() || now_ms >= self.awaited_until_ms
    }

    /// Returns how far the drones have got in handing their unsaved files over to this restored cluster, as
    /// seen by the start with fencing token `token`, or by a future start if that is `None`.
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

/// `undos/{namespace}\0{name}`: the save to restore if a key's first backend of a new template version never
/// serves. The row outlives the backend's record and any trial. Obsolete rows are deleted when one is added.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Undo {
    pub backend_id: String,
    /// The generation in which the backend writes.
    pub generation: Generation,
    /// The save that has every write from before the backend started.
    pub save: SaveId,
}

impl Undo {
    /// Returns the fencing token for restoring `save`: the failed backend's token plus 1, which outranks that
    /// backend but no later holder of the key. A token is the log index at which the key was acquired, and
    /// the entry that opened the files lies between two acquisitions, so no holder gets this token.
    pub fn restoring_token(&self) -> u64 {
        self.generation.token.saturating_add(1)
    }
}
