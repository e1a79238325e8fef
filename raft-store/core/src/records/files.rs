//! The stores of keys' files. The record of a key's files is [`holdfast_types::files::FilesRecord`].

use crate::codec::OneVersion;
use bincode::{Decode, Encode};
use holdfast_types::files::FilesRecord;

impl OneVersion for FilesRecord {}
impl OneVersion for FilesStoreRecord {}

/// `files_stores/{url}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct FilesStoreRecord {
    /// The cluster that wrote this record. One that is restored from its backup has another id, and so does not own the store.
    pub cluster_id: String,
    pub epoch: u64,
    /// The data ids of drones that may have unsaved files from an earlier epoch; at most [`crate::limits::FILES_AWAITED_MAX`].
    pub awaited: Vec<String>,
    /// When those count as lost.
    pub awaited_until_ms: u64,
    /// How many keys have begun in it.
    pub keys: u64,
    /// The size of their heads together.
    pub bytes: u64,
    /// How often one of them has gone on without its home.
    pub losses: u64,
}

impl FilesStoreRecord {
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.awaited.is_empty() || now_ms >= self.awaited_until_ms
    }
}
