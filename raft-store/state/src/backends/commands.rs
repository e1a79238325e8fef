use super::launch::Launch;
use crate::entry::{encode_with_mask, extensible};
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_types::{DroneId, Labels};

/// The backend that an acquisition starts. The proposer generates the random values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spawn {
    pub backend_id: String,
    /// Whether the caller chose the backend id. Such an id stays reserved for a while after the backend ends.
    pub id_supplied: bool,
    pub cluster: String,
    pub pool: String,
    pub labels: Labels,
    /// At most [`crate::starts::CANDIDATES_MAX`] drone ids. The best-ranked eligible drone is chosen, and a
    /// tie goes to the drone with the fewest backends.
    pub candidates: Vec<DroneId>,
    pub launch: Launch,
    /// The backend's maximum lifetime, counted from the acquisition in cluster time.
    pub lifetime_limit_seconds: Option<u32>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
    /// A connection token that all users share, instead of one token per user.
    pub static_token: Option<String>,
    /// The secret that proves to the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// The image, or the first word of the command; at most [`crate::backends::PROGRAM_BYTES_MAX`].
    pub program: String,
    /// The backend's declared memory limit, or 0 if it has none.
    pub memory_bytes: u64,
}

// The field order is the stored format. Only append optional fields.
extensible!(Spawn {
    backend_id, id_supplied, cluster, pool, labels, candidates, launch, lifetime_limit_seconds, max_idle_seconds,
    static_token, secret_token, subdomain;
    program: FORMAT_LEVEL_PLACEMENT,
    memory_bytes: FORMAT_LEVEL_PLACEMENT,
});

encode_with_mask!(Spawn);
