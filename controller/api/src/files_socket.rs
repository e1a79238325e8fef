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
    /// Reads the cluster's record of a key's files, linearizably.
    Read {
        /// The key.
        key: KeyConfig,
    },
    /// Changes the record of a key's files through the Raft log. The reply has the updated record.
    Change {
        /// The key.
        key: KeyConfig,
        /// The store's ownership epoch, from the reply on which the drone based this change.
        epoch: u64,
        /// The change.
        change: FilesChange,
    },
    /// Writes a save to the built-in store and commits it. The controller must have announced `small_saves`.
    /// After [`Verdict::Wait`] the drone must upload the save itself and commit it with [`Self::Change`].
    Commit(Box<SmallSave>),
    /// Lists some keys whose backends have ended, and whose files on this drone are unsaved or damaged.
    Unsaved {},
    /// Asks for some of the store's keys whose old saves are due for garbage collection.
    Collections {},
    /// Reports that the store names this cluster as its owner in `epoch`.
    Own {
        /// The store's epoch, which counts the clusters that have owned it.
        epoch: u64,
    },
    /// Confirms after a take-over that the drone has reported all its unsaved files from before `epoch`.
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
    /// The key's last committed save, which this one replaces.
    pub parent: Option<SaveId>,
    /// The save.
    pub save: Save,
    /// The save's manifest, at most [`SMALL_SAVE_BYTES_MAX`].
    #[serde(with = "base64")]
    pub manifest: Vec<u8>,
    /// The ids of the [`FilesJob::Save`] jobs that this save fulfils: those of this session that arrived
    /// before the files were read. [`Verdict::Done`] completes them, and the drone sends no other response.
    pub jobs: Vec<u64>,
}

/// The reply to any [`FilesQuery`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FilesReply {
    /// The result of a change. Always [`Verdict::Done`] for a query that changes no record.
    pub verdict: Verdict,
    /// The cluster's id.
    pub cluster_id: String,
    /// The store's last ownership epoch that the Raft log knows of; 0 if there is none.
    pub epoch: u64,
    /// Whether this cluster owns the store in `epoch`. If not, the drone must not act on `keys`.
    pub is_owner: bool,
    /// Whether the controllers are waiting for this drone's [`FilesQuery::Listed`].
    pub is_awaited: bool,
    /// Whether all drones have reported their unsaved files after a take-over of the store, or the wait for
    /// them has timed out. Until then, a key's previous drone may have newer files than the store.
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
    /// Makes the drone recheck its copy of a key's files: it saves unsaved changes, or removes a stale copy.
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
        /// The backend's fencing token.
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
        /// The fencing token of the controller's lock on the key.
        token: u64,
        /// The save to restore; defaults to the last one.
        save: Option<SaveId>,
    },
    /// Commits a save that marks the key's files as deleted, and returns it.
    Delete {
        /// The key.
        key: KeyConfig,
        /// The fencing token of the controller's lock on the key.
        token: u64,
    },
    /// Takes ownership of the store, if not yet owned: writes a new epoch to the store, then to the Raft log.
    TakeOver {},
    /// Copies another key's save to `key`. Returns the new save for the controller to commit, or nothing if
    /// the store already has files of `key`. Only drones that read save format 2 support this job.
    Fork {
        /// The key that gets the copy.
        key: KeyConfig,
        /// The token of the lock that the controller holds on `key`.
        token: u64,
        /// The key that has the save.
        from: KeyConfig,
        /// The save.
        save: SaveId,
    },
    /// Uploads the drone's local copies of saves that the built-in store has lost, before a take-over.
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
