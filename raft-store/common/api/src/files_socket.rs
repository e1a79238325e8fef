//! The messages about keys' files on the drone socket. They are sent only if both handshakes announce files.
//!
//! Either side can send a numbered request. Outstanding requests are dropped with their session, and the
//! caller retries them, which is always safe.

use crate::exec::base64;
use holdfast_types::KeyConfig;
use holdfast_types::files::{FilesChange, FilesRecord, Save, SaveId, Verdict};
use serde::{Deserialize, Serialize};

/// Maximum number of keys in one [`FilesReply`].
pub const KEYS_PER_REPLY_MAX: usize = 64;
/// Maximum number of outstanding queries per session.
pub const QUERIES_MAX: usize = 64;
/// Maximum size of the manifest of a [`SmallSave`].
pub const SMALL_SAVE_BYTES_MAX: usize = 64 << 10;

/// A request or response, with the id that pairs them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// The request id, chosen by the caller.
    pub id: u64,
    /// The message.
    pub body: T,
}

/// A drone's query to a controller, about the store named in the drone's `condition`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FilesQuery {
    /// Reads a key's record linearizably.
    Read {
        /// The key.
        key: KeyConfig,
    },
    /// Changes a key's record through the log. The reply has the updated record.
    Change {
        /// The key.
        key: KeyConfig,
        /// The store's epoch in the reply on which the drone based this change.
        epoch: u64,
        /// The change.
        change: FilesChange,
    },
    /// Writes a save to the built-in store and commits it. The controller must have announced `small_saves`.
    /// After [`Verdict::Wait`] the drone must upload the save itself and commit it with [`Self::Change`].
    Commit(Box<SmallSave>),
    /// Samples the keys that are open or damaged at this drone, but not held by the token that opened them.
    Unsaved {},
    /// Samples the store's keys that are due for garbage collection.
    Collections {},
    /// Reports that the store names this cluster as its owner in `epoch`.
    Own {
        /// The epoch.
        epoch: u64,
    },
    /// The drone has reopened the records of all its unsaved files from earlier epochs.
    Listed {
        /// The store's current epoch.
        epoch: u64,
    },
}

/// A save of a running backend whose only new object is its manifest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SmallSave {
    /// The key.
    pub key: KeyConfig,
    /// The head that this save replaces.
    pub parent: Option<SaveId>,
    /// The save.
    pub save: Save,
    /// The save's manifest, at most [`SMALL_SAVE_BYTES_MAX`].
    #[serde(with = "base64")]
    pub manifest: Vec<u8>,
    /// The ids of this session's [`FilesJob::Save`] jobs that had arrived before the capture began. If the
    /// verdict is [`Verdict::Done`], they have succeeded, and the drone does not respond to them.
    pub jobs: Vec<u64>,
}

/// The reply to any [`FilesQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FilesReply {
    /// The result of a change. Always [`Verdict::Done`] for a query that changes no record.
    pub verdict: Verdict,
    /// The cluster's id.
    pub cluster_id: String,
    /// The last epoch of the store that the log knows of; 0 if there is none.
    pub epoch: u64,
    /// Whether this cluster owns the store in that epoch. If not, nothing may be decided from the records.
    pub is_owner: bool,
    /// Whether the controllers are waiting for this drone's [`FilesQuery::Listed`].
    pub is_awaited: bool,
    /// Whether all drones have sent [`FilesQuery::Listed`]. Until then a key's home may still add a save.
    pub is_settled: bool,
    /// The cluster's wall-clock time, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The requested keys. A key without a record has the default record.
    pub keys: Vec<KeyFiles>,
}

/// One key of a [`FilesReply`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyFiles {
    /// The key, without a tag.
    pub key: KeyConfig,
    /// The key's files record.
    pub record: FilesRecord,
    /// The fencing token that holds the key. It may be stale in the reply to a change.
    pub held_by: Option<u64>,
}

/// A job that a controller delegates to a drone, since only drones have the store's credentials.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FilesJob {
    /// Reconciles the key's working copy with its record, by saving or removing it. Makes one attempt.
    Look {
        /// The key.
        key: KeyConfig,
    },
    /// Saves the files of a running backend. Succeeds once a committed save has everything that the working
    /// copy had when the job arrived, which needs no new save if nothing changed. Fails if that attempt fails
    /// or the backend is not running. Concurrent jobs share a save.
    Save {
        /// The key.
        key: KeyConfig,
        /// The backend's token.
        token: u64,
    },
    /// Lists the saves that can be restored, newest first.
    History {
        /// The key.
        key: KeyConfig,
    },
    /// Writes and commits a copy of a save, and returns the new save.
    Restore {
        /// The key.
        key: KeyConfig,
        /// The token of the lock that the controller holds.
        token: u64,
        /// The save to restore; defaults to the head.
        save: Option<SaveId>,
    },
    /// Writes and commits a tombstone, and returns it.
    Delete {
        /// The key.
        key: KeyConfig,
        /// The token of the lock that the controller holds.
        token: u64,
    },
    /// Claims the store in a new epoch, first in the store and then in the log, unless it is already owned.
    TakeOver {},
    /// Forks another key's save. Returns the new save for the controller to commit, or nothing if the store
    /// already has files of the key. Only drones that read format 2 support this job.
    Fork {
        /// The key that gets the fork.
        key: KeyConfig,
        /// The token of the lock that the controller holds on `key`.
        token: u64,
        /// The key that has the save.
        from: KeyConfig,
        /// The save.
        save: SaveId,
    },
    /// Before a take-over of the built-in store, uploads closed working copies newer than its saves.
    Rescue {},
}

/// The error text of [`FilesJob::Rescue`] while uploads are in progress. The controller then retries.
pub const RESCUE_IN_PROGRESS: &str = "it is still uploading";

/// Why a query or a job failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FilesFailure {
    /// The requested item does not exist, and nothing was done.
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
