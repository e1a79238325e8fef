//! What a drone has found out about its own machine.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use utoipa::ToSchema;

/// The results of a drone's own checks. It changes seldom, because each change is a log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(default)]
pub struct DroneCondition {
    /// Why it cannot start backends, such as a full disk. It then gets one only if no other drone can take it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The memory for its backends, in bytes: its `--max-memory`, or else that of its machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Whether the memory limits of its backends must not add up to more than `memory_bytes`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub limits_memory: bool,
    /// Whether it measures memory pressure. Other drones are then preferred.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_short_of_memory: bool,
    /// The address at which it offers its backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ip: Option<IpAddr>,
    /// Set if it has a `--files-store`. Only then does it get keys with files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<Box<FilesCondition>>,
}

impl DroneCondition {
    /// The URL of its store for files.
    pub fn files_store(&self) -> Option<&str> {
        self.files.as_ref().map(|files| files.store.as_str())
    }
}

/// What a drone knows of its store for files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
pub struct FilesCondition {
    /// The URL of the store.
    pub store: String,
    /// Why it cannot use the store. It still starts the keys whose files it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// How many unsaved copies it has set aside for the operator.
    #[serde(default)]
    pub set_aside: u32,
}
