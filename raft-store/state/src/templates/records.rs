//! The record of a template, and the counts of the bounded tables that refer to templates and keys.

use crate::backends::Launch;
use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::old_levels::{FORMAT_LEVEL_CHECKPOINTS, FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_SITES};
use holdfast_types::Labels;

// The order is the format: append optional fields, and change nothing else.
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

/// A stored `spawn_config`. Most fields are those of [`crate::backends::Spawn`]. `entry/extensible.rs` encodes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Template {
    pub cluster: String,
    pub pool: String,
    pub labels: Labels,
    pub launch: Launch,
    pub lifetime_limit_seconds: Option<u32>,
    pub max_idle_seconds: Option<u32>,
    /// The ttl that its keys ask for.
    pub ttl_ms: Option<u64>,
    /// `HOST[:PORT]` under which its keys have URLs.
    pub key_domain: Option<String>,
    /// The JSON that all this was read from. It is only shown.
    pub source_json: String,
    /// The origins that may frame and call its key URLs, exactly as browsers write them.
    pub allowed_origins: Vec<String>,
    /// The only namespaces whose keys may use it. `None` means all.
    pub namespaces: Option<Vec<String>>,
    /// Whether a `connect` token may name, restore and fork the saves of its keys.
    pub allows_checkpoints: bool,
    /// The variables that its backends get from their key.
    pub key_env: Vec<String>,
    /// Whether `connect` tokens may give its keys host names.
    pub allows_hosts: bool,
}

impl Template {
    /// This version for a key that is pinned to it, with the restrictions of the `current` one. Starts and proxies read
    /// `namespaces` and `allowed_origins` from the current version in any case.
    #[must_use]
    pub fn under(self, current: &Self) -> Self {
        let launch = self.launch.with_egress_of(&current.launch);
        Self { launch, key_domain: current.key_domain.clone(), ..self }
    }

    /// Whether its backends can read something that the API hides from tenants.
    pub fn has_secrets(&self) -> bool {
        !self.key_env.is_empty() || self.launch.has_secrets()
    }

    /// Whether another program of a namespace could get its secrets, by leaving a file in its mount that it runs.
    pub fn has_secrets_and_mount(&self) -> bool {
        self.launch.has_mount() && self.has_secrets()
    }

    /// Whether the keys of a namespace may use it. For all other keys it does not exist.
    pub fn serves(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|only| only.iter().any(|it| it == namespace))
    }
}

/// `templates/{name}`. Its layouts are in `log/released.rs`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TemplateRecord {
    pub template: Template,
    /// Log index of the entry that stored this version. It only grows.
    pub version: u64,
    /// Log index of the first. Older key URLs belong to a deleted template of the same name.
    pub first_version: u64,
    /// How many kept keys name it.
    pub kept_keys: u64,
}

/// `meta/template_counts`: the rows of the bounded tables of templates, kept keys and revocations. Keys that only their alarm
/// keeps do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct TemplateCounts {
    pub templates: u64,
    pub key_rules: u64,
    /// The rules that keep a key.
    pub kept_keys: u64,
    pub due_starts: u64,
    /// The revocations without an issuer.
    pub key_revocations: u64,
    /// The revocations with an issuer.
    pub issuer_revocations: u64,
}
