//! The records of a drone, and of one that was declared lost. Times (`…_at_ms`) are cluster time.

use super::placement_record::SchedulingState;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::codec::OneVersion;
use holdfast_types::{BackendsDigest, Offer};
use std::net::IpAddr;
use std::sync::LazyLock;

appended_field!(DroneRecord, own_leases: bool, backends_digest: Option<BackendsDigest>, scheduling: Option<SchedulingState>);
impl OneVersion for LostDroneRecord {}

/// `drones/{id}`: a registered drone. The index `drone_names/{cluster}\0{name}` has its id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneRecord {
    pub cluster: String,
    pub name: String,
    pub pool: String,
    /// Identifies one run of the drone's process. For a Plane drone, the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    pub session: DroneSession,
    pub offer: Offer,
    /// An operator has drained the drone, so it gets no new backends.
    pub draining: bool,
    /// The number of the drone's backends that have not terminated.
    pub backend_count: u64,
    pub registered_at_ms: u64,
    /// The last heartbeat of this incarnation.
    pub heartbeat: Option<HeartbeatRecord>,
    /// When the remaining backends of a draining drone are asked to end.
    pub drain_deadline_ms: Option<u64>,
    /// This incarnation is shutting down and takes no new backends. The next incarnation clears the flag.
    pub stopping: bool,
    /// The time under which the index `drones_heard` lists this drone. Updated at registration, by a
    /// heartbeat once it lags by [`crate::backends::HEARD_REINDEX_MS`], and by a sweep that finds the drone
    /// silent.
    pub heard_indexed_at_ms: Option<u64>,
    /// The drone's latest session supports keys with their own ttl.
    pub own_leases: bool,
    /// A hash of the ids of the drone's live backends. Set once a drone with `own_leases` has listed them.
    pub backends_digest: Option<BackendsDigest>,
    /// The state by which placement ranks the drone; `None` below format level 3. Use [`Self::scheduling`].
    pub scheduling: Option<SchedulingState>,
}

/// The connection of a drone to one controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneSession {
    pub id: String,
    /// The IP address that the drone connected from, or empty if unknown.
    pub address: String,
    pub registered_index: u64,
    /// True once the drone's report of its running backends is applied, or the session was resumed. Until
    /// then the drone gets no actions and no new backends. Always true for a Plane drone, which sends none.
    pub is_listed: bool,
    /// The member id of the controller that serves the session.
    pub controller: u64,
    pub version: String,
    pub git_hash: String,
}

impl DroneRecord {
    pub fn heard_at_ms(&self) -> u64 {
        self.heartbeat.map_or(0, |heartbeat| heartbeat.at_ms).max(self.registered_at_ms)
    }

    /// Returns true for a Plane drone, whose protocol has no incarnations and no backend lists.
    pub fn is_plane(&self) -> bool {
        self.data_id.is_none()
    }

    pub fn scheduling(&self) -> &SchedulingState {
        static UNKNOWN: LazyLock<SchedulingState> = LazyLock::new(SchedulingState::default);
        self.scheduling.as_ref().unwrap_or(&UNKNOWN)
    }

    pub fn isolates_backends(&self) -> bool {
        self.scheduling().condition.isolates_backends
    }

    /// Returns true if the drone can fetch code from `store`. `None` means that the backend has no code.
    pub fn can_fetch_code(&self, store: Option<&str>) -> bool {
        store.is_none() || store == self.scheduling().condition.code_store()
    }

    /// Changes the scheduling state. A default state is stored as `None`, as format level 2 lacks the field.
    pub fn change_scheduling(&mut self, change: impl FnOnce(&mut SchedulingState)) {
        change(self.scheduling.get_or_insert_default());
        self.scheduling.take_if(|scheduling| *scheduling == SchedulingState::default());
    }

    /// Returns true if a remote drone's backends have a loopback address, which only its own machine reaches.
    pub fn offers_only_loopback(&self) -> bool {
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        self.scheduling().condition.ip.is_some_and(is_loopback)
            && self.session.address.parse().is_ok_and(|from| !is_loopback(from))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatRecord {
    pub at_ms: u64,
    /// The Raft term of the entry that recorded the heartbeat.
    pub term: u64,
    /// The drone's clock, which never goes backwards within an incarnation.
    pub local_time_ms: i64,
    /// How much faster the drone's clock runs than its controller's, once measured. For display only.
    pub clock_error_ppm: Option<i32>,
}

/// `lost_drones/{cluster}\0{name}`: an operator declared a drone's machine dead. Outlives the drone's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct LostDroneRecord {
    /// Incarnations that may never register again, oldest first ([`crate::drones::LOST_INCARNATIONS_MAX`]).
    pub incarnations: Vec<String>,
    /// Plane drones may not use this name: they have no incarnation id, so any could be the lost drone.
    pub refuses_plane: bool,
    /// When the latest incarnation was declared lost.
    pub at_ms: u64,
}

impl LostDroneRecord {
    pub fn names(&self, incarnation: &str) -> bool {
        self.incarnations.iter().any(|lost| lost == incarnation)
    }
}
