//! Templates, and what is remembered of a key while it is free.

use super::launch::Launch;
use crate::codec::appended_field;
use crate::kv::{Table, keys};
use bincode::{Decode, Encode};
use holdfast_types::Labels;

appended_field!(TemplateCounts, issuer_revocations: u64);
appended_field!(KeyRules, is_by_alarm: bool);
appended_field!(KeyRevocation, closes_below: u64, issuer: Option<String>, deleted_at_index: u64);

/// A stored `spawn_config`. Most fields are those of [`crate::command::Spawn`]. `command/extensible.rs` encodes it.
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
    /// Whether the keys of a namespace may use it. For all other keys it does not exist.
    pub fn serves(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|only| only.iter().any(|it| it == namespace))
    }
}

/// `templates/{name}`. Its layouts are in `command/released.rs`.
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

/// `meta/template_counts`: the rows of the bounded tables in this module. Keys that only their alarm keeps do not count.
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

/// The template that a backend was started from.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct BackendTemplate {
    pub name: String,
    pub version: u64,
    /// Whether that version has a `key_domain`, or its key had a host name at the start.
    pub has_urls: bool,
    /// When its drone gets the soft end that was requested ([`crate::limits::DRAIN_REQUESTS_MS`]).
    pub drains_until_ms: Option<u64>,
}

/// `key_rules/{namespace}\0{name}`: operators' and alarms' rules for a key's starts. The default has no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRules {
    pub keep: Option<Keep>,
    /// Neither the leader nor a key URL starts it.
    pub is_suspended: bool,
    /// The key has `keep` only because its alarm has rung.
    pub is_by_alarm: bool,
}

impl KeyRules {
    /// `keep`, unless it is that of an alarm.
    pub fn operators_keep(&self) -> Option<&Keep> {
        if self.is_by_alarm { None } else { self.keep.as_ref() }
    }

    /// Whether it counts towards [`TemplateCounts::key_rules`].
    pub fn is_by_operator(&self) -> bool {
        self.is_suspended || self.operators_keep().is_some()
    }

    /// Its queue and its entry there, if the leader is to start it. `key` is that of its own row.
    pub fn due_entry(&self, key: &[u8]) -> Option<(StartQueue, Vec<u8>)> {
        if self.is_suspended {
            return None;
        }
        let keep = self.keep.as_ref()?;
        let queue = if self.is_by_alarm { StartQueue::Alarms } else { StartQueue::Kept };
        keep.due.map(|due| (queue, keys::due_start(&keep.template, due.version, due.at_ms, key)))
    }
}

/// Free keys that the leader is to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartQueue {
    /// Those that an operator keeps. They come first, and drones reserve room for them.
    Kept,
    /// Those that only their alarm keeps. They have a visitor's priority.
    Alarms,
}

impl StartQueue {
    pub fn table(self) -> Table {
        match self {
            Self::Kept => Table::DueStarts,
            Self::Alarms => Table::DueAlarms,
        }
    }
}

/// The leader acquires the key whenever it is free.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Keep {
    pub template: String,
    pub tag: String,
    /// `None` while the key is held.
    pub due: Option<Due>,
    /// How many consecutive backends of one version ended soon after starting, or failed before being ready.
    pub quick_ends: u32,
    /// The last backend that has ended.
    pub last_backend: Option<String>,
}

/// When a free kept key is started: at this time, or as soon as its template is newer than this version. A key that its template does
/// not serve has the number after the current version, and so waits for the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Due {
    pub version: u64,
    pub at_ms: u64,
}

impl Due {
    /// How long the back-off still lasts, if the template has this version.
    pub fn wait_ms(self, version: u64, now_ms: u64) -> u64 {
        if version == self.version { self.at_ms.saturating_sub(now_ms) } else { 0 }
    }
}

/// `key_revocations/…`: voids a key's key URLs and connection tokens that were issued before a log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRevocation {
    pub index: u64,
    /// The time under which `key_revocation_ends` has it.
    pub forget_at_ms: u64,
    /// Proxies close the connections of tokens that were issued before this log index. It is at most `index`.
    pub closes_below: u64,
    /// The [`issuer_id`] against whose quota it counts. `None` for an administrator's.
    pub issuer: Option<String>,
    /// The log index of the key's last deletion, or 0. Only the row without a user and an issuer has it.
    pub deleted_at_index: u64,
}

/// Identifies an access token as issuer of key URLs and connection tokens: its digest's first 16 hex digits.
pub fn issuer_id(digest: &str) -> &str {
    digest.get(..16).unwrap_or(digest)
}
