//! The stores of keys' files. The record of a key's files is [`holdfast_types::files::FilesRecord`].

use crate::codec::{FORMAT_LEVEL_LATE_HOMES, OneVersion, appended_field};
use bincode::{Decode, Encode};
use holdfast_types::files::{FilesRecord, Handover};

impl OneVersion for FilesRecord {}
appended_field!(FilesStoreRecord, given_up_by: Option<String>, late_index: u64);

/// `files_stores/{url}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct FilesStoreRecord {
    /// The cluster that wrote this record. A restored cluster has another id, and so does not own the store.
    pub cluster_id: String,
    pub epoch: u64,
    /// The data ids of drones that may have unsaved files from an earlier epoch; at most [`crate::limits::FILES_AWAITED_MAX`].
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
