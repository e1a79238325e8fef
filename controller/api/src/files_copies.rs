//! Bodies below `/ctrl/files` for the built-in store and for moves between stores.

use holdfast_types::files::{Save, SaveId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of keys in one [`MoveFiles`].
pub const MOVED_KEYS_MAX: usize = 64;

/// GET `/ctrl/files/status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesStatus {
    /// Whether the cluster owns the built-in store, and a voter has a `--files-dir`.
    pub in_use: bool,
    /// The number of voting controllers whose copy of the built-in store works and has every save.
    pub copies: u64,
    /// The status of each controller's copy, sorted by member id.
    pub controllers: Vec<CopyStatus>,
}

/// One controller's copy of the built-in store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CopyStatus {
    /// The controller's member id.
    pub member: u64,
    /// Whether the controller is a voter, so that its copy counts towards a commit.
    pub voter: bool,
    /// Whether the copy works and has every save.
    pub complete: bool,
    /// The total size of the copy's objects.
    pub bytes: u64,
    /// The bytes that the copy can still accept before it refuses new data.
    pub room_bytes: u64,
    /// The number of keys whose saves the copy must still check or fetch.
    pub lacking_keys: u64,
    /// The total size of those keys' last saves, part of which may already be present.
    pub lacking_bytes: u64,
    /// The number of objects that were found damaged, and are not repaired yet.
    pub damaged_objects: u64,
    /// The number of keys whose last save cannot be completed, because no controller has all of it.
    pub lost_keys: u64,
    /// The first few keys whose last save no controller has in full, as `NAMESPACE/NAME` or `NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<String>,
    /// Whether the copy is reading all its objects for `holdfast files verify`.
    #[serde(default)]
    pub verifying: bool,
    /// The number of damaged objects repaired since the controller started.
    #[serde(default)]
    pub repaired_objects: u64,
    /// Why this copy of the store accepts no saves. If its controller is unreachable, the counters are all 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// A human-readable remark about this copy of the store. Unlike a `problem`, it does not prevent saves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A key with its last save.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyHead {
    /// The key's name.
    #[schema(value_type = crate::schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = crate::schemas::Namespace)]
    pub namespace: String,
    /// The key's last save; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<Save>,
}

/// GET `/ctrl/files/heads`: one page.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyHeads {
    /// The keys with their last saves, sorted by namespace and name.
    pub heads: Vec<KeyHead>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// The response to POST `/ctrl/files/take-over/prepare`: the saves that a take-over would lose.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TakeOverPlan {
    /// The number of keys that have a save in the store, or that the cluster records as having files.
    pub keys: u64,
    /// Whether too few of the previous cluster's copies of the store remain to be sure that they have every
    /// save. Keys may then lose saves without being listed in `rollbacks`.
    pub too_few_copies: bool,
    /// The number of keys that are known to roll back to an earlier save.
    pub rollback_count: u64,
    /// The first 10,000 keys that roll back, sorted by namespace and name.
    pub rollbacks: Vec<KeyRollback>,
    /// The controllers, drones and checkpoints that could not be read, each with a human-readable cause.
    pub problems: Vec<String>,
}

/// A key whose last known save is not complete anywhere.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyRollback {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The id of the incomplete save.
    #[schema(value_type = String)]
    pub lost: SaveId,
    /// The save from which the key resumes; absent if it starts empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save: Option<Save>,
}

/// POST `/ctrl/files/move`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MoveFiles {
    /// The URL of the store that has the keys.
    pub from: String,
    /// The URL of the store to which the caller has copied their saves.
    pub to: String,
    /// The ownership epoch that the caller has claimed in the store `to`. It must exceed that of `from`.
    pub epoch: u64,
    /// The keys to move, at most 64, each with its last save in `from`.
    pub keys: Vec<KeyHead>,
}

/// The response to POST `/ctrl/files/move`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct MovedFiles {
    /// For each key of the request: `null` if it is now in `to`, or else the reason why it was not moved.
    pub problems: Vec<Option<String>>,
}
