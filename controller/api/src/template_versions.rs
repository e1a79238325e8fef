//! Bodies for a template's versions: its history, trials and rollbacks.

use crate::files::PinnedKey;
use crate::templates::TemplateInfo;
use holdfast_types::KeyConfig;
use holdfast_types::builders;
use holdfast_types::run_options::LiveCheck;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// Shortest time for which a backend must stay ready to pass a template version's trial, in milliseconds.
pub const WATCH_MS_MIN: u64 = 10_000;
/// Time for a drone to report a failed liveness check, in milliseconds.
const REPORT_MS: u64 = 2_000;

/// Returns how long a backend must stay ready to pass a trial: long enough for its `live` check to fail.
pub fn watch_ms(live: Option<&LiveCheck>) -> u64 {
    let Some(live) = live else { return WATCH_MS_MIN };
    // The first probe is sent after one interval, and the last one may take another to time out.
    let probes_ms = (live.interval().as_millis() as u64).saturating_mul(u64::from(live.failures_max()) + 1);
    probes_ms.saturating_add(REPORT_MS).max(WATCH_MS_MIN)
}

/// The response to PUT `/ctrl/templates/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct StoredTemplate {
    /// The new version.
    #[serde(flatten)]
    pub template: TemplateInfo,
    /// Warnings about ignored fields, and about a `mount` that would not keep its files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response to POST `/ctrl/templates/{name}/check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CheckedTemplate {
    /// The configuration in the form in which it would be stored.
    #[schema(value_type = Object)]
    pub spawn_config: Value,
    /// Warnings about a `mount` that would not keep its files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The last versions of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TemplateHistory {
    /// The version that new backends get.
    pub current: u64,
    /// The last ten versions and any that keys with files still use, newest first. Includes the current one.
    pub versions: Vec<TemplateVersionInfo>,
    /// The trial of a new version that is in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<TrialInfo>,
    /// The first 1,000 keys that stay on a version other than the current one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_keys: Vec<PinnedKey>,
}

/// Maximum number of keys in [`TemplateHistory::pinned_keys`].
pub const PINNED_KEYS_LISTED_MAX: usize = 1_000;

/// POST `/ctrl/templates/{name}/unpin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UnpinRequest {
    /// The key whose next start tries the current version.
    pub key: KeyConfig,
}

impl UnpinRequest {
    /// Creates a request to unpin `key`.
    pub fn new(key: KeyConfig) -> Self {
        Self { key }
    }
}

impl TemplateHistory {
    /// Returns the given version, or `None` if it is too old to be listed.
    pub fn get(&self, version: u64) -> Option<&TemplateVersionInfo> {
        self.versions.iter().find(|stored| stored.version == version)
    }

    /// Returns the configuration of `version`, or `null` if it is too old to be listed.
    pub fn spawn_config(&self, version: u64) -> &Value {
        static UNKNOWN: Value = Value::Null;
        self.get(version).map_or(&UNKNOWN, |stored| &stored.spawn_config)
    }
}

/// One version of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TemplateVersionInfo {
    /// The log index at which the version was stored.
    pub version: u64,
    /// Whether the version was released, is on trial, was withdrawn or has failed.
    pub state: TemplateVersionState,
    /// When the version was stored, in milliseconds of cluster time. Absent if it predates the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_at_ms: Option<u64>,
    /// Whether the version became current without a trial, and no backend has run it successfully yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unproven: bool,
    /// Why the version failed or, until a start succeeds, why its first start failed. Absent if the caller's
    /// access token is restricted to one namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The backend whose failure is the `cause`. Hidden from callers that are restricted to one namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The configuration. Only administrators see the values of `env`, `credentials` and unknown fields.
    #[schema(value_type = Object)]
    pub spawn_config: Value,
}

/// The state of a version: it is or was the current one (`released`), one backend at a time tries it
/// (`on_trial`), its trial was cancelled (`withdrawn`), or it failed its trial or was rolled back as broken
/// (`failed`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the type's comment, which the OpenAPI document shows, describes each")]
pub enum TemplateVersionState {
    Released,
    OnTrial,
    Withdrawn,
    Failed,
}

/// A trial: one backend at a time gets a new version, while all other starts get the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TrialInfo {
    /// The version on trial.
    pub version: u64,
    /// The only key that may run the trial. Absent if any may, or if the caller is restricted to a namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyConfig>,
    /// The backend that is running the trial. Hidden from callers that are restricted to one namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The version on trial becomes the current one once a backend has been ready for this many milliseconds.
    pub watch_ms: u64,
}

/// POST `/ctrl/templates/{name}/trial`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TrialRequest {
    /// The new version, as in the body of a PUT.
    #[schema(value_type = Object)]
    pub spawn_config: Value,
    /// The key whose next start runs the trial; by default whichever key starts next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyConfig>,
}

impl TrialRequest {
    /// Creates a request for a trial of `spawn_config` by whichever key starts next.
    pub fn new(spawn_config: Value) -> Self {
        Self { spawn_config, key: None }
    }

    builders! {
        with_key(key: KeyConfig) = Some(key);
    }
}

/// POST `/ctrl/templates/{name}/rollback`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollbackRequest {
    /// The version to store again; by default the newest released one whose content differs from the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// The request is rejected unless this is the current version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// Marks the current version as failed, for this reason. It is cut to 512 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Whether to exempt from the rollback each key with files that has served requests on a newer version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spare_keys: bool,
}

impl RollbackRequest {
    builders! {
        with_spare_keys(spare_keys: bool) = spare_keys;
        with_to(to: u64) = Some(to);
        with_from(from: u64) = Some(from);
        with_cause(cause: impl Into<String>) = Some(cause.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_watched_until_its_liveness_check_could_have_failed() {
        assert_eq!(watch_ms(None), 10_000);
        assert_eq!(watch_ms(Some(&LiveCheck::new("/").with_every_seconds(1))), 10_000);
        assert_eq!(watch_ms(Some(&LiveCheck::new("/"))), 42_000);
    }
}
