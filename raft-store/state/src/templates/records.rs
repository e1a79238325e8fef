//! The record of a template, and the row counts that enforce the limits on templates and keys' rules.

use crate::backends::Launch;
use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::old_levels::{FORMAT_LEVEL_CHECKPOINTS, FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_SITES};
use holdfast_types::Labels;

// The field order is the stored format. Only append optional fields.
extensible!(Template {
    cluster, pool, labels, launch, lifetime_limit_seconds, max_idle_seconds, ttl_ms, key_domain, source_json;
    allowed_origins: FORMAT_LEVEL_SITES,
    namespaces: FORMAT_LEVEL_SITES,
    allows_checkpoints: FORMAT_LEVEL_CHECKPOINTS,
    key_env: FORMAT_LEVEL_KEY_SETTINGS,
    allows_hosts: FORMAT_LEVEL_KEY_SETTINGS,
});

encode_with_mask!(Template);
appended_field!(TemplateCounts, issuer_revocations: u64);

/// A stored `spawn_config`. Most fields are as in [`crate::backends::Spawn`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Template {
    pub cluster: String,
    pub pool: String,
    pub labels: Labels,
    pub launch: Launch,
    pub lifetime_limit_seconds: Option<u32>,
    pub max_idle_seconds: Option<u32>,
    pub ttl_ms: Option<u64>,
    /// The `HOST[:PORT]` of the template's key URLs.
    pub key_domain: Option<String>,
    /// The JSON that the template was parsed from, for display only.
    pub source_json: String,
    /// The origins that may frame and call the key URLs, exactly as browsers write them.
    pub allowed_origins: Vec<String>,
    /// The only namespaces whose keys may use the template. `None` means all.
    pub namespaces: Option<Vec<String>>,
    /// Whether a `connect` token may name, restore and fork the saves of the template's keys.
    pub allows_checkpoints: bool,
    /// The names of the environment variables that backends get from their key's settings.
    pub key_env: Vec<String>,
    /// Whether a `connect` token may add host names to the template's keys.
    pub allows_hosts: bool,
}

impl Template {
    /// Returns this version with `egress` and `key_domain` from `current`, for a key that stays on this one.
    /// `namespaces` and `allowed_origins` need no copy, as they are always read from the current version.
    #[must_use]
    pub fn under(self, current: &Self) -> Self {
        let launch = self.launch.with_egress_of(&current.launch);
        Self { launch, key_domain: current.key_domain.clone(), ..self }
    }

    /// Returns true if the template's backends can read data that the API hides from tenants.
    pub fn has_secrets(&self) -> bool {
        !self.key_env.is_empty() || self.launch.has_secrets()
    }

    /// Returns true if the template has secrets and mounts a directory. Another program that writes there
    /// could leave a script that steals the secrets.
    pub fn has_secrets_and_mount(&self) -> bool {
        self.launch.has_mount() && self.has_secrets()
    }

    /// Returns true if keys of `namespace` may use the template. To other keys it appears not to exist.
    pub fn serves(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|only| only.iter().any(|it| it == namespace))
    }
}

/// `templates/{name}`: a template's current version. `log/released.rs` has its encodings.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TemplateRecord {
    pub template: Template,
    /// The version number, which is the log index of the entry that stored it. It only grows.
    pub version: u64,
    /// The template's first version. Older key URLs belong to a deleted template of the same name.
    pub first_version: u64,
    pub kept_keys: u64,
}

/// `meta/template_counts`: row counts of templates, revocations, and the keys that operators keep or suspend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct TemplateCounts {
    pub templates: u64,
    pub key_rules: u64,
    pub kept_keys: u64,
    pub due_starts: u64,
    /// The number of revocations without an issuer, which administrators make.
    pub key_revocations: u64,
    pub issuer_revocations: u64,
}
