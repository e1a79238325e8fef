//! The messages about keys' files on the drone socket. They are sent only if both handshakes announce files.
//!
//! Each side asks and the other responds, under a number of the caller's choice. Nothing outlives a session:
//! the caller repeats what it still needs, which is always safe.

use crate::exec::base64;
use holdfast_types::KeyConfig;
use holdfast_types::files::{FilesChange, FilesRecord, Save, SaveId, Verdict};
use serde::{Deserialize, Serialize};

/// Most keys in one [`FilesReply`].
pub const KEYS_PER_REPLY_MAX: usize = 64;
/// Most queries of one session that may be without a reply.
pub const QUERIES_MAX: usize = 64;
/// The largest manifest of a [`SmallSave`].
pub const SMALL_SAVE_BYTES_MAX: usize = 64 << 10;

/// A message with the number that its response repeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// The caller's number.
    pub id: u64,
    /// The message.
    pub body: T,
}

/// What a drone asks. It is about the store in the drone's `condition`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FilesQuery {
    /// The record of a key, by a linearizable read.
    Read {
        /// The key.
        key: KeyConfig,
    },
    /// A log entry. The reply has the record after it.
    Change {
        /// The key.
        key: KeyConfig,
        /// The epoch in the reply from which the drone decided.
        epoch: u64,
        /// The change.
        change: FilesChange,
    },
    /// Writes a save to the built-in store and commits it, if the controller has announced `small_saves`.
    /// After [`Verdict::Wait`] the drone has to upload the save, and to commit it by [`Self::Change`].
    Commit(Box<SmallSave>),
    /// A random sample of the keys open or damaged at this drone and not held by the token that opened them.
    Unsaved {},
    /// A random choice of the store's keys whose collection is due.
    Collections {},
    /// The store names this cluster as its owner in this epoch.
    Own {
        /// The epoch.
        epoch: u64,
    },
    /// The drone has reopened the records of all its unsaved files from earlier epochs.
    Listed {
        /// The present epoch.
        epoch: u64,
    },
}

/// A save of a running backend whose only new object is its manifest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SmallSave {
    /// The key.
    pub key: KeyConfig,
    /// The head that it replaces.
    pub parent: Option<SaveId>,
    /// The save.
    pub save: Save,
    /// At most [`SMALL_SAVE_BYTES_MAX`].
    #[serde(with = "base64")]
    pub manifest: Vec<u8>,
    /// The ids of this session's [`FilesJob::Save`] jobs that had arrived before the capture began. If the
    /// verdict is [`Verdict::Done`], they have succeeded, and the drone does not respond to them.
    pub jobs: Vec<u64>,
}

/// The reply to any [`FilesQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FilesReply {
    /// [`Verdict::Done`] for a query that changes no record.
    pub verdict: Verdict,
    /// The cluster's id.
    pub cluster_id: String,
    /// The last epoch of the store that the log knows of; 0 if there is none.
    pub epoch: u64,
    /// Whether this cluster owns the store in that epoch. If not, nothing may be decided from the records.
    pub is_owner: bool,
    /// Whether the log waits for this drone's [`FilesQuery::Listed`].
    pub is_awaited: bool,
    /// Whether it waits for no drone's. Until then a home may still add a save to the store.
    pub is_settled: bool,
    /// The time of day as the cluster has it, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The keys that were asked for. One without a record has the default.
    pub keys: Vec<KeyFiles>,
}

/// One key of a [`FilesReply`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyFiles {
    /// The key, without a tag.
    pub key: KeyConfig,
    /// Its record.
    pub record: FilesRecord,
    /// The token that holds the key. In the reply to a change it may be out of date.
    pub held_by: Option<u64>,
}

/// What a controller asks of a drone, since only drones have the store's credentials.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FilesJob {
    /// Compare this key's working copy with its record now, and save or remove it. Done after one attempt.
    Look {
        /// The key.
        key: KeyConfig,
    },
    /// Save the files of a running backend. It is done once a committed save has all that the working copy
    /// had when the job arrived, and takes no new save if nothing has changed. It fails if that attempt does,
    /// or if no such backend runs. Jobs share saves.
    Save {
        /// The key.
        key: KeyConfig,
        /// The backend's token.
        token: u64,
    },
    /// List the saves that can be restored, newest first.
    History {
        /// The key.
        key: KeyConfig,
    },
    /// Write and commit a copy of a save. The result has the new one.
    Restore {
        /// The key.
        key: KeyConfig,
        /// The token of the lock that the controller holds.
        token: u64,
        /// The head if absent.
        save: Option<SaveId>,
    },
    /// Write and commit a tombstone. The result has it.
    Delete {
        /// The key.
        key: KeyConfig,
        /// The token of the lock that the controller holds.
        token: u64,
    },
    /// Take ownership of the store in a new epoch, first in the store, then in the log, unless already owned.
    TakeOver {},
    /// Fork another key's save. The result has the new save, which the controller then commits, or none if
    /// the store already has files of the key. Only drones that read format 2 know this job.
    Fork {
        /// The key that gets the fork.
        key: KeyConfig,
        /// The token of the lock that the controller holds on it.
        token: u64,
        /// The key that has the save.
        from: KeyConfig,
        /// The save.
        save: SaveId,
    },
    /// Before a take-over of the built-in store, upload the closed working copies that are newer than its
    /// saves.
    Rescue {},
}

/// The text with which [`FilesJob::Rescue`] fails while the uploads go on. The controller then repeats it.
pub const RESCUE_IN_PROGRESS: &str = "it is still uploading";

/// Why a query or a job has no result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FilesFailure {
    /// What it names does not exist, and nothing was done.
    #[error("{0}")]
    NotFound(String),
    /// The request may or may not have taken effect. Another attempt, or another drone, may succeed.
    #[error("{0}")]
    Failed(String),
    /// Another attempt would fail too: for example, a limit is reached.
    #[error("{0}")]
    Refused(String),
}

/// The response to a [`FilesJob`].
pub type JobResult = Result<Vec<Save>, FilesFailure>;
