//! The records of a drone, and of one that was declared lost. Times (`…_at_ms`) are cluster time.

use super::placement_record::SchedulingState;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::{BackendsDigest, DroneCondition, Offer};
use std::collections::BTreeSet;
use std::net::IpAddr;

appended_field!(DroneRecord, own_leases: bool, backends_digest: Option<BackendsDigest>, scheduling: Option<SchedulingState>);
impl OneVersion for LostDroneRecord {}

/// `drones/{id}`. `drone_names/{cluster}\0{name}` leads to the id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneRecord {
    pub cluster: String,
    pub name: String,
    pub pool: String,
    /// One run of the drone's process. A Plane drone gives none, so the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    /// The latest session.
    pub session: DroneSession,
    pub offer: Offer,
    /// An operator keeps new backends away.
    pub draining: bool,
    /// How many backends have not terminated.
    pub backend_count: u64,
    pub registered_at_ms: u64,
    /// The last heartbeat of this incarnation.
    pub heartbeat: Option<HeartbeatRecord>,
    /// When the remaining backends of a draining drone are asked to end.
    pub drain_deadline_ms: Option<u64>,
    /// This incarnation is shutting down and takes no new backends. Its successor does.
    pub stopping: bool,
    /// The time under which `drones_heard` has it: that of the registration, of a heartbeat less than
    /// [`crate::backends::HEARD_REINDEX_MS`] before the last one, or of a sweep that found the drone silent.
    pub heard_indexed_at_ms: Option<u64>,
    /// Its latest session takes keys with timelines of their own.
    pub own_leases: bool,
    /// The digest of its backends that have not terminated. Kept with `own_leases`, once a list of this incarnation was applied.
    pub backends_digest: Option<BackendsDigest>,
    /// Read it by [`Self::scheduling`]. `None` below format level 3.
    pub scheduling: Option<SchedulingState>,
}

/// The connection of a drone to one controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneSession {
    pub id: String,
    /// IP address that it came from; empty if unknown.
    pub address: String,
    /// Log index of the entry that registered it.
    pub registered_index: u64,
    /// Its list of backends was applied, or it was resumed. Until then the drone gets no action and no new backend. Always true
    /// for a Plane drone, which sends no list.
    pub is_listed: bool,
    /// Member id of the controller that serves it.
    pub controller: u64,
    pub version: String,
    pub git_hash: String,
}

impl DroneRecord {
    /// The last registration or heartbeat.
    pub fn heard_at_ms(&self) -> u64 {
        self.heartbeat.map_or(0, |heartbeat| heartbeat.at_ms).max(self.registered_at_ms)
    }

    /// Whether it is a drone of Plane, whose protocol has no incarnations and no lists of backends.
    pub fn is_plane(&self) -> bool {
        self.data_id.is_none()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatRecord {
    pub at_ms: u64,
    /// Term of the entry that recorded it.
    pub term: u64,
    /// The drone's clock. Never falls within an incarnation.
    pub local_time_ms: i64,
    /// See [`crate::drones::HeartbeatItem`].
    pub clock_error_ppm: Option<i32>,
}

/// `lost_drones/{cluster}\0{name}`: an operator declared that the machine of a drone of that name is dead. It outlives the record
/// of the drone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct LostDroneRecord {
    /// They never register again. At most [`crate::drones::LOST_INCARNATIONS_MAX`], oldest first.
    pub incarnations: Vec<String>,
    /// No drone without an incarnation may use the name: it can't be told from the lost one.
    pub refuses_plane: bool,
    /// When the last one was declared lost.
    pub at_ms: u64,
}

impl LostDroneRecord {
    /// Whether this incarnation was declared lost.
    pub fn names(&self, incarnation: &str) -> bool {
        self.incarnations.iter().any(|lost| lost == incarnation)
    }
}

impl DroneRecord {
    pub fn scheduling(&self) -> &SchedulingState {
        static UNKNOWN: SchedulingState = SchedulingState {
            condition: DroneCondition {
                problem: None,
                memory_bytes: None,
                limits_memory: false,
                is_short_of_memory: false,
                ip: None,
                files: None,
                isolates_backends: false,
                public_addresses: BTreeSet::new(),
                mounts_code: false,
            },
            declared_bytes: 0,
            demotions: Vec::new(),
        };
        self.scheduling.as_ref().unwrap_or(&UNKNOWN)
    }

    pub fn isolates_backends(&self) -> bool {
        self.scheduling().condition.isolates_backends
    }

    /// Whether it can start a backend whose code is in this store. Any drone can start one without code.
    pub fn can_fetch_code(&self, store: Option<&str>) -> bool {
        store.is_none() || store == self.scheduling().condition.code_store()
    }

    /// Changes the scheduling state. The default is not stored, since format level 2 lacks the field.
    pub fn change_scheduling(&mut self, change: impl FnOnce(&mut SchedulingState)) {
        change(self.scheduling.get_or_insert_default());
        self.scheduling.take_if(|scheduling| *scheduling == SchedulingState::default());
    }

    /// Whether it offers its backends at a loopback address although it connects from another. Only a proxy on its own machine
    /// can reach them.
    pub fn offers_only_loopback(&self) -> bool {
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        self.scheduling().condition.ip.is_some_and(is_loopback)
            && self.session.address.parse().is_ok_and(|from| !is_loopback(from))
    }
}
