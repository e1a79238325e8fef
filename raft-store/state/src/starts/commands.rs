//! The commands that acquire a key for a backend.

use crate::backends::Spawn;
use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_TENANTS, FORMAT_LEVEL_VERSIONS,
};
use holdfast_types::KeyConfig;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acquire {
    pub key: KeyConfig,
    /// The proposer generated the key's name for this request, so a retry would start another backend.
    pub is_generated: bool,
    /// What to start if the key is free. `None` only finds a holder.
    pub spawn: Option<Spawn>,
    /// The ttl of a new backend's key, capped at the ceiling. `None` gives it the cluster's timeline.
    pub ttl_ms: Option<u64>,
    /// The caller may use only the key's namespace, so the backend shares its subdomain with no other.
    pub is_confined: bool,
}

/// See [`crate::log::Command::Start`]. The proposer draws the random values, which are those of a [`Spawn`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    pub key: KeyConfig,
    pub template: String,
    pub by: Starter,
    pub backend_id: String,
    pub secret_token: String,
    pub candidates: Vec<i32>,
    pub memory_bytes: u64,
    /// The version on trial that the candidates were chosen for. The key gets it if it still may, and otherwise the current one.
    pub trial_version: Option<u64>,
}

/// On whose behalf a template is started.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Starter {
    Connect {
        /// See [`Acquire::is_generated`].
        is_generated: bool,
    },
    /// The leader, for a kept key.
    Leader,
    /// A request to a key URL. Apply checks its token again, so that nothing is started after a revocation.
    Url {
        user: Option<String>,
        /// The row of `access_tokens` that issued it.
        issuer: Option<String>,
        issued_index: u64,
        expires_at_ms: u64,
    },
}

// The order is the format: append optional fields, and change nothing else.
extensible!(Acquire {
    key, is_generated;
    spawn: FORMAT_LEVEL_FIRST,
    ttl_ms: FORMAT_LEVEL_OWN_LEASES,
    is_confined: FORMAT_LEVEL_TENANTS,
});

encode_with_mask!(Acquire);

// The order is the format: append optional fields, and change nothing else.
extensible!(Start {
    key, template, by, backend_id, secret_token, candidates;
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
    trial_version: FORMAT_LEVEL_VERSIONS,
});

encode_with_mask!(Start);
