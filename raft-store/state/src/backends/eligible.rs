//! Which drones can take a new backend.

use super::drone_record::{DroneRecord, HeartbeatRecord};
use holdfast_tables::old_levels::FORMAT_LEVEL_OWN_LEASES;
use holdfast_types::LeaseConfig;
use holdfast_types::lease::heartbeat_ms;

/// One of our drones is ineligible after missing this many heartbeats. Controllers prefer others much sooner.
const HEARTBEATS_MISSED_MAX: u64 = 10;

/// What a key demands of its drone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    formed: LeaseConfig,
    format_level: u32,
    own_ttl_ms: Option<u64>,
}

impl Demand {
    /// That of a key with the timeline that its cluster was formed with.
    pub fn new(formed: LeaseConfig, format_level: u32) -> Self {
        Self { formed, format_level, own_ttl_ms: None }
    }

    /// That of a key with this ttl of its own, if it has one.
    #[must_use]
    pub fn with_own_ttl(self, own_ttl_ms: Option<u64>) -> Self {
        Self { own_ttl_ms, ..self }
    }

    /// The key's timeline.
    pub fn lease(&self) -> LeaseConfig {
        self.formed.or_ttl(self.own_ttl_ms)
    }

    /// Time between two heartbeats of one of our drones, in milliseconds.
    pub fn heartbeat_ms(&self) -> u64 {
        heartbeat_ms(self.formed.renew_ms)
    }

    /// Greatest age of any drone's heartbeat. The first lease counts from it, and must have half of its time to the soft
    /// deadline left: that age is a third of the ttl.
    pub fn any_heartbeat_age_ms_max(&self) -> u64 {
        if self.format_level < FORMAT_LEVEL_OWN_LEASES {
            return self.formed.renew_ms / 2;
        }
        self.lease().soft_terminate_ms / 2
    }

    /// Whether a drone has not been heard from for longer than its heartbeat may be old.
    pub fn is_silent(&self, drone: &DroneRecord, now_ms: u64) -> bool {
        now_ms.saturating_sub(drone.heard_at_ms()) > self.heartbeat_age_ms_max(drone)
    }

    /// Greatest age of this drone's heartbeat.
    pub fn heartbeat_age_ms_max(&self, drone: &DroneRecord) -> u64 {
        let silent_ms = if drone.is_plane() || self.format_level < FORMAT_LEVEL_OWN_LEASES {
            u64::MAX
        } else {
            HEARTBEATS_MISSED_MAX * self.heartbeat_ms()
        };
        self.any_heartbeat_age_ms_max().min(silent_ms)
    }
}

/// Returns the last heartbeat of a drone if the drone can take a new backend: its list of backends was applied, it has room, is
/// neither draining nor stopping, knows the key's timeline, and the heartbeat is fresh and, if `own_term` is given, of that term.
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
