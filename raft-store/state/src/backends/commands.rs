//! The backend that an acquisition is to start.

use super::launch::Launch;
use crate::entry::{encode_with_mask, extensible};
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_types::Labels;

/// The backend to start. The proposer draws the random values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spawn {
    pub backend_id: String,
    /// The caller chose the id. It stays reserved for a while after the backend has ended.
    pub id_supplied: bool,
    pub cluster: String,
    pub pool: String,
    /// Only drones with these labels.
    pub labels: Labels,
    /// Ids of drones; of the eligible ones with the best rank, the one with the fewest backends is chosen.
    /// At most [`crate::starts::CANDIDATES_MAX`].
    pub candidates: Vec<i32>,
    pub launch: Launch,
    /// Counted from the acquisition, in cluster time.
    pub lifetime_limit_seconds: Option<u32>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
    /// One token for all connections, instead of one for each.
    pub static_token: Option<String>,
    /// Shows the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// See [`crate::backends::Workload::Program`]; at most [`crate::backends::PROGRAM_BYTES_MAX`].
    pub program: String,
    /// Its declared memory limit; 0 without one.
    pub memory_bytes: u64,
}

// The order is the format: append optional fields, and change nothing else.
extensible!(Spawn {
    backend_id, id_supplied, cluster, pool, labels, candidates, launch, lifetime_limit_seconds, max_idle_seconds,
    static_token, secret_token, subdomain;
    program: FORMAT_LEVEL_PLACEMENT,
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
});

encode_with_mask!(Spawn);
