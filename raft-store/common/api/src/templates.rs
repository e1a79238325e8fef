//! Bodies of `/ctrl/templates`, and of the routes for kept keys and key URLs. All need format level 2.

use crate::schemas;
use holdfast_types::{BackendStatus, KeyConfig};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// Largest template, in bytes of JSON.
pub const TEMPLATE_BYTES_MAX: usize = 64 * 1024;
/// Most templates that one access token names.
pub const TEMPLATES_PER_TOKEN_MAX: usize = 64;

/// The template of a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartedFrom {
    /// The template that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The version of that template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template_version: Option<u64>,
}

/// A stored, named `spawn_config`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TemplateInfo {
    /// Its name.
    pub name: String,
    /// The log index of its last write.
    pub version: u64,
    /// Number of kept keys that reference it. Absent if the token is restricted to one namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_keys: Option<u64>,
    /// The stored configuration, with `cluster` and any `key_domain` filled in. Only administrators see the values of `env` and
    /// `credentials`; others get `null` for each.
    #[schema(value_type = Object)]
    pub spawn_config: Value,
}

/// One page of a listing.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TemplatePage {
    /// The rows.
    pub templates: Vec<TemplateInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// POST `/ctrl/key/keep`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeepKey {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The tag with which it is acquired.
    #[serde(default)]
    #[schema(value_type = schemas::Tag)]
    pub tag: String,
    /// The template to start whenever the key is free.
    #[schema(value_type = schemas::TemplateName)]
    pub template: String,
}

/// POST `/ctrl/key/revoke`. An unknown field is rejected: a misspelt one would revoke the wrong tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeKeyTokens {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The user whose key URLs and connection tokens are revoked; all users if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::User>)]
    pub user: Option<String>,
}

/// A key that is kept running, or whose starts are suspended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeptKeyInfo {
    /// The key.
    #[serde(flatten)]
    pub key: KeyConfig,
    /// The template to start whenever the key is free; absent if it is only suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Whether `prevent-renewal` has suspended its starts.
    pub suspended: bool,
    /// Whether the key is currently held.
    pub held: bool,
    /// The backend that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<KeptBackend>,
    /// Number of consecutive most recent backends that terminated within 10 s of starting, or failed before they were ready.
    pub quick_ends: u32,
    /// The most recently terminated backend. Its status and output show why it terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backend: Option<String>,
    /// Remaining backoff of a free key, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts_in_ms: Option<u64>,
    /// Why it is not running, in human-readable form. Absent if a ready backend or a program holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Number of consecutive most recent backends that exited or failed soon after their start. Needs format level 3.
    #[serde(default)]
    pub crashes: u32,
    /// Whether it is kept only because its alarm is due.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_alarm: bool,
}

/// The backend that holds a kept key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptBackend {
    /// Its id.
    pub id: String,
    /// The cluster it was scheduled in.
    pub cluster: String,
    /// The drone it was scheduled to.
    pub drone: String,
    /// Its status.
    pub status: BackendStatus,
    /// Whether its termination was requested or has begun.
    pub ending: bool,
    /// Milliseconds since it was scheduled.
    pub age_ms: u64,
    /// Its template.
    #[serde(flatten)]
    pub from: StartedFrom,
}

/// One page of GET `/ctrl/keys/kept`. With a filter a page can be empty even if more follow.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeptKeyPage {
    /// The rows.
    pub keys: Vec<KeptKeyInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
