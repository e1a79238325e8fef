//! What has happened to keys, for those who watch them.

use super::KeyHolder;
use crate::codec::OneVersion;
use bincode::{Decode, Encode};
use holdfast_types::files::Save;

impl OneVersion for KeyEventRecord {}

/// `key_events/{number modulo the number kept}`: a change of who holds a key. The newest replaces the oldest, so an event costs
/// one row and no deletion.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyEventRecord {
    /// Log index of the entry, and the number of the event within it.
    pub at: (u64, u32),
    pub time_ms: u64,
    pub namespace: String,
    pub name: String,
    /// Of the holder that the event is about.
    pub token: u64,
    pub change: KeyChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeyChange {
    Acquired {
        tag: String,
        holder: KeyHolder,
    },
    /// Its holder has ended or has released it, or the drone was declared lost.
    Released,
    /// Its holder did not renew it in time.
    Expired,
    /// Its holder goes on from the last save, if there is one, without what that drone had not saved.
    FilesResumed {
        drone: String,
        from: Option<Save>,
    },
}
