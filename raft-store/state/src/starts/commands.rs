//! The commands that acquire a key for a backend.

use crate::backends::Spawn;
use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_TENANTS, FORMAT_LEVEL_VERSIONS,
};
use holdfast_types::{DroneId, KeyConfig};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acquire {
    pub key: KeyConfig,
    /// The key's name was generated for this request. A retry would get another name, and a second backend.
    pub is_generated: bool,
    /// The backend to start if the key is free. With `None`, the command only looks up the holder.
    pub spawn: Option<Spawn>,
    /// The ttl for a new backend's key, capped at the cluster's maximum. `None` means the cluster's default.
    pub ttl_ms: Option<u64>,
    /// The caller's token is confined to the key's namespace, so no other namespace may share the subdomain.
    pub is_confined: bool,
}

/// The arguments of [`crate::log::Command::Start`]. The proposer generates the random values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    pub key: KeyConfig,
    pub template: String,
    pub by: Starter,
    pub backend_id: String,
    pub secret_token: String,
    pub candidates: Vec<DroneId>,
    pub memory_bytes: u64,
    /// The unreleased template version that this start should test, and that `candidates` were chosen for. If
    /// the key may no longer test it, the key starts with its usual version instead.
    pub trial_version: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Starter {
    Connect {
        /// The key's name was generated for this request. A retry would get another name and backend.
        is_generated: bool,
    },
    /// The Raft leader, for a key that is kept running.
    Leader,
    /// A request to a key URL. The state machine rechecks its token, so that a revoked URL starts nothing.
    Url {
        user: Option<String>,
        /// The digest of the access token that issued the URL.
        issuer: Option<String>,
        issued_index: u64,
        expires_at_ms: u64,
    },
}

// The field order is the stored format. Only append optional fields.
extensible!(Acquire {
    key, is_generated;
    spawn: FORMAT_LEVEL_FIRST,
    ttl_ms: FORMAT_LEVEL_OWN_LEASES,
    is_confined: FORMAT_LEVEL_TENANTS,
});

encode_with_mask!(Acquire);

// The field order is the stored format. Only append optional fields.
extensible!(Start {
    key, template, by, backend_id, secret_token, candidates;
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
    trial_version: FORMAT_LEVEL_VERSIONS,
});

encode_with_mask!(Start);
