//! The age and the result of backups: the bodies of `/ctrl/files/backups`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// POST `/ctrl/files/backups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupReport {
    /// The URL of the store that the backup is written to.
    pub target: String,
    /// The event to report.
    pub event: BackupEvent,
    /// With `succeeded`: how long the target keeps older backups, in milliseconds. Absent if it keeps none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_ms: Option<u64>,
    /// With `succeeded`: how many milliseconds ago the backup finished; absent if it just did. A restore uses
    /// this to report the newest backup that it finds in the target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// With `failed`: the cause, in human-readable form. The first 512 bytes are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl BackupReport {
    /// Creates a report without optional fields.
    pub fn new(target: impl Into<String>, event: BackupEvent) -> Self {
        Self { target: target.into(), event, keep_ms: None, age_ms: None, failure: None }
    }
}

/// The event in a [`BackupReport`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum BackupEvent {
    /// A backup run has begun. The target becomes overdue if no run succeeds.
    Started,
    /// A run has backed everything up.
    Succeeded,
    /// A run has failed.
    Failed,
    /// The target gets no more backups.
    Forgotten,
}

/// GET `/ctrl/files/backups`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BackupList {
    /// The status of each backup target, sorted by URL.
    pub backups: Vec<BackupStatus>,
}

/// The backups to one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BackupStatus {
    /// The URL of the store that the backups are written to.
    pub target: String,
    /// Whether this is the target of `holdfast init --files-backup`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scheduled: bool,
    /// Whether any run has succeeded.
    pub has_succeeded: bool,
    /// Milliseconds since the last successful run ended, or else since the cluster learned of the target.
    pub age_ms: u64,
    /// Whether `age_ms` exceeds 3 hours for the target of `holdfast init`, or 26 hours for any other.
    pub overdue: bool,
    /// The error of the last run, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// How many milliseconds the target keeps older backups, as of the last success. Absent if it keeps none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_ms: Option<u64>,
}
