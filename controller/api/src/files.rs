//! A key's files: `spawn_config.files`, and the bodies of `/ctrl/files` and `/ctrl/key/files`.

use crate::schemas;
use holdfast_types::KeyConfig;
use holdfast_types::builders;
pub use holdfast_types::files::{FilesConfig, OnLoss, Save, SaveId, SaveKind, SaveMode};
use holdfast_types::{FieldError, LeaseConfig};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Longest URL of a store, in bytes.
pub const STORE_URL_BYTES_MAX: usize = 512;

const CONFIG_FIELDS: [&str; 7] =
    ["save", "every_seconds", "on_loss", "exclude", "home", "max_bytes", "max_files"];

/// Reads a request's `files`: a boolean, `null` or an object. An unknown field is refused, since ignoring it
/// could drop a guarantee that the caller relies on.
pub fn read_config<'de, D: Deserializer<'de>>(from: D) -> Result<Option<FilesConfig>, D::Error> {
    match Value::deserialize(from)? {
        Value::Null | Value::Bool(false) => Ok(None),
        Value::Bool(true) => Ok(Some(FilesConfig::default())),
        Value::Object(mut fields) => match fields.keys().find(|name| !CONFIG_FIELDS.contains(&name.as_str()))
        {
            Some(name) => {
                Err(D::Error::custom(format!("files has no field {name:?}, only {CONFIG_FIELDS:?}")))
            }
            None => {
                // Insert a request's defaults, since serde would apply the older defaults of stored records.
                fields.entry("save").or_insert(json!(SaveMode::default()));
                fields.entry("home").or_insert(Value::Null);
                FilesConfig::deserialize(Value::Object(fields)).map(Some).map_err(D::Error::custom)
            }
        },
        _ => Err(D::Error::custom("files must be true, false or an object")),
    }
}

/// The `files` setting. `true` is short for an object with the defaults.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum FilesSetting {
    /// Whether the key has files.
    Enabled(bool),
    /// The key has files, with these settings.
    Config(FilesConfig),
}

/// Whether a key's files are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum FilesState {
    /// The store has all changes, and the key can start on any drone that uses the store.
    Saved,
    /// A backend is using the files. If its changes cannot be saved, `problem` says why.
    Running,
    /// The backend has terminated, and its drone is saving the files.
    Saving,
    /// The drone that has the files cannot save them; see `problem`.
    Unsaved,
    /// The drone that has unsaved changes is lost.
    Lost,
    /// An operator has deleted the files.
    Deleted,
}

/// GET `/ctrl/key/files`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesInfo {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The URL of the store.
    pub store: String,
    /// Whether the files are saved.
    pub state: FilesState,
    /// The drone that last wrote the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drone: Option<String>,
    /// The last save; absent before the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<Save>,
    /// A human-readable description of any problem with the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The last time that the key resumed from a save and lost unsaved changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<FilesLoss>,
    /// A human-readable reason why saves are slow, although they succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The key's checkpoints by name, which are kept until they are forgotten. Saves requested without a
    /// name, and the last save of each template version, are kept for a limited time and listed by id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<String, Save>,
    /// The template of the last backend that used the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The template versions that the key's recent saves belong to, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<FilesVersion>,
}

impl FilesInfo {
    /// Returns the entry of [`Self::versions`] for the template version that `save` belongs to.
    pub fn version_of(&self, save: SaveId) -> Option<&FilesVersion> {
        self.versions
            .iter()
            .rfind(|it| (it.epoch, it.token) <= (save.generation.epoch, save.generation.token))
    }
}

/// A range of a key's saves that belong to one template version. It ends where the next entry begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesVersion {
    /// The store epoch of the range's first save, which is the first number in its id.
    pub epoch: u64,
    /// The fencing token of the range's first save, which is the second number in its id.
    pub token: u64,
    /// The template version; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Whether a backend of this version may have served requests. False if it failed or is still starting.
    pub served: bool,
}

/// A loss of unsaved changes: the key's drone was lost, so the key resumed from its last save.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesLoss {
    /// When the loss occurred, in milliseconds of cluster time.
    pub at_ms: u64,
    /// The drone that had the unsaved changes.
    pub drone: String,
    /// The save that the key resumed from; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_from: Option<Save>,
}

/// GET `/ctrl/files`: one page.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesPage {
    /// The keys with files, sorted by namespace and name.
    pub files: Vec<FilesInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// GET `/ctrl/key/files/history`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesHistory {
    /// The saves that can be restored, newest first.
    pub saves: Vec<Save>,
}

/// The body of the POST requests below `/ctrl/key/files`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FilesRequest {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// For `restore`: the id of the save; by default the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub save: Option<SaveId>,
    /// The URL of the store, for a key without files in a cluster with several stores. Required for `import`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// A checkpoint name of up to 64 letters, digits, `.`, `_` and `-`. `save` creates it, `restore` accepts
    /// it in place of `save`, and `forget` requires it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
    /// For `restore`, in place of `save`: the newest retained save that was made by this time, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// For `restore` and `import`: first terminate the key's backend, and wait until its files are saved.
    /// No new backend starts meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
    /// For `save`, by an administrator: assigns the files to this template. With `""`, whichever template
    /// starts the key next gets them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub give_to: Option<String>,
}

impl FilesRequest {
    /// Creates a request for the key `name` in `namespace`.
    pub fn new(name: impl Into<String>, namespace: impl Into<String>) -> Self {
        Self { name: name.into(), namespace: namespace.into(), ..Self::default() }
    }

    builders! {
        with_save(save: SaveId) = Some(save);
        with_store(store: impl Into<String>) = Some(store.into());
        with_checkpoint(checkpoint: impl Into<String>) = Some(checkpoint.into());
        with_at(at: impl Into<String>) = Some(at.into());
        with_restart(restart: bool) = restart;
    }
}

/// POST `/ctrl/key/files/copy`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CopyFiles {
    /// The name of the key to copy from.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The namespace of both keys.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The name of the key to copy to, which must be free and have no files.
    #[serde(default)]
    #[schema(value_type = schemas::Name, required = true)]
    pub to: String,
    /// The id of the save to copy. By default the files are saved first, and that save is copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub save: Option<SaveId>,
    /// The name of the save to copy, in place of `save`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
}

impl CopyFiles {
    /// Creates a request to copy the current files of the key `name` to the key `to`.
    pub fn new(name: impl Into<String>, to: impl Into<String>, namespace: impl Into<String>) -> Self {
        Self { name: name.into(), to: to.into(), namespace: namespace.into(), ..Self::default() }
    }

    builders! {
        with_save(save: SaveId) = Some(save);
        with_checkpoint(checkpoint: impl Into<String>) = Some(checkpoint.into());
    }
}

/// The response to POST `/ctrl/key/files/import`. The key is locked: renew and release it as any lock.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesImport {
    /// The cluster's id, which the store must record as its owner.
    pub cluster_id: String,
    /// The store's epoch, which counts the clusters that have owned it.
    pub epoch: u64,
    /// The fencing token of the lock, under which the save is written.
    pub token: u64,
    /// The lock's lease durations.
    pub lease: LeaseConfig,
    /// The last save that the cluster knows of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<Save>,
    /// Whether `head` is known to be the last save. If not, the importer checks the store for a newer one.
    pub is_checked: bool,
}

/// POST `/ctrl/key/files/import/commit`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FilesCommit {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The URL of the store.
    pub store: String,
    /// The id of the save that the import replaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub parent: Option<SaveId>,
    /// The save that was written.
    pub save: Save,
}

/// A store that a drone offers, or in which a key has files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesStoreInfo {
    /// The store's URL.
    pub url: String,
    /// This cluster's number among the store's successive owners; absent if it is not the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The number of connected drones that offer the store.
    pub drones: u64,
    /// The number of keys that have had files in the store.
    pub keys: u64,
    /// The total size of those keys' last saves.
    pub bytes: u64,
    /// A human-readable problem that a drone reports about the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// GET `/ctrl/files/stores`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesStores {
    /// The stores, sorted by URL.
    pub stores: Vec<FilesStoreInfo>,
}

/// POST `/ctrl/files/take-over`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct TakeOver {
    /// The URL of the store; not needed if there is only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
}

/// Checks the length and the characters of a store's URL.
pub fn check_store(field: &'static str, url: &str) -> Result<(), FieldError> {
    holdfast_types::names::check_text(field, url, STORE_URL_BYTES_MAX)
}

/// A key with files that stays on a version other than its template's current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PinnedKey {
    /// The key, without its tag.
    pub key: KeyConfig,
    /// The template version that the key runs.
    pub version: u64,
    /// Whether `version` is later than the current one. Only an operator can move such a key.
    pub ahead: bool,
    /// The template version that the key failed to move to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_version: Option<u64>,
    /// Why the key's move to another template version failed, in human-readable form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The first backend that failed with `failed_version`. Absent if none was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
}

impl PinnedKey {
    /// Describes which version the key runs and why, as a phrase to follow the key's name.
    pub fn describe(&self) -> String {
        let version = self.version;
        match (self.failed_version, &self.cause) {
            (Some(failed), Some(cause)) if self.backend.is_some() => {
                format!("stays on version {version}, because version {failed} fails: {cause}")
            }
            (Some(_), Some(cause)) => format!("stays on version {version}, because {cause}"),
            _ => format!("stays on the later version {version}, which has written to its files"),
        }
    }
}
