//! What the replicas of the built-in store must hold. Backups omit this, and a take-over rebuilds it.

use crate::codec::OneVersion;
use bincode::{Decode, Encode};
use holdfast_types::files::{Save, Voters};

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
