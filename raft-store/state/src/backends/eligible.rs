//! Decides whether a drone can take a new backend.

use super::drone_record::{DroneRecord, HeartbeatRecord};
use holdfast_tables::old_levels::FORMAT_LEVEL_OWN_LEASES;
use holdfast_types::LeaseConfig;
use holdfast_types::lease::heartbeat_ms;

/// A Holdfast drone that misses this many heartbeats is refused new backends when the entry is applied. The
/// controller that proposes a start skips a silent drone even earlier.
const HEARTBEATS_MISSED_MAX: u64 = 10;

/// The requirements that a key's ttl places on a drone, such as the age of its last heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    formed: LeaseConfig,
    format_level: u32,
    own_ttl_ms: Option<u64>,
}

impl Demand {
    /// Creates the requirements for a key without its own ttl. `formed` is the cluster's default lease.
    pub fn new(formed: LeaseConfig, format_level: u32) -> Self {
        Self { formed, format_level, own_ttl_ms: None }
    }

    #[must_use]
    pub fn with_own_ttl(self, own_ttl_ms: Option<u64>) -> Self {
        Self { own_ttl_ms, ..self }
    }

    pub fn lease(&self) -> LeaseConfig {
        self.formed.or_ttl(self.own_ttl_ms)
    }

    pub fn heartbeat_ms(&self) -> u64 {
        heartbeat_ms(self.formed.renew_ms)
    }

    /// Returns how old any drone's last heartbeat may be for it to get a new backend: a third of the ttl. The
    /// backend's lease counts from that heartbeat, so at least half of the time until the lease makes the
    /// drone terminate it (`soft_terminate_ms`) is still left.
    pub fn any_heartbeat_age_ms_max(&self) -> u64 {
        if self.format_level < FORMAT_LEVEL_OWN_LEASES {
            return self.formed.renew_ms / 2;
        }
        self.lease().soft_terminate_ms / 2
    }

    /// Returns true if `drone` has been silent for longer than its maximum heartbeat age.
    pub fn is_silent(&self, drone: &DroneRecord, now_ms: u64) -> bool {
        now_ms.saturating_sub(drone.heard_at_ms()) > self.heartbeat_age_ms_max(drone)
    }

    pub fn heartbeat_age_ms_max(&self, drone: &DroneRecord) -> u64 {
        let silent_ms = if drone.is_plane() || self.format_level < FORMAT_LEVEL_OWN_LEASES {
            u64::MAX
        } else {
            HEARTBEATS_MISSED_MAX * self.heartbeat_ms()
        };
        self.any_heartbeat_age_ms_max().min(silent_ms)
    }
}

/// Returns the drone's last heartbeat if it can take a new backend: it has reported the backends that it
/// runs, has room, is neither draining nor stopping, and supports the key's ttl. The heartbeat must be fresh
/// and, if `own_term` is given, recorded in that Raft term.
pub fn is_eligible(
    drone: &DroneRecord,
    now_ms: u64,
    demand: &Demand,
    own_term: Option<u64>,
) -> Option<HeartbeatRecord> {
    let heartbeat = drone.heartbeat?;
    let fresh = now_ms.saturating_sub(heartbeat.at_ms) <= demand.heartbeat_age_ms_max(drone);
    let trusted = own_term.is_none_or(|term| heartbeat.term == term);
    let takes = drone.session.is_listed
        && !drone.draining
        && !drone.stopping
        && drone.offer.has_room(drone.backend_count)
        && (demand.own_ttl_ms.is_none() || drone.own_leases);
    (fresh && trusted && takes).then_some(heartbeat)
}
