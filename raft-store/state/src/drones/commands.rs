use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_keys::{RenewKey, RenewRound};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::old_levels::{FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_ROUNDS};
use holdfast_types::{BackendState, BackendsDigest, DroneCondition, DroneId, FencingToken, Offer};

/// A drone's command in a [`crate::log::Command::Batch`]. Ignored if its session or incarnation is stale.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FromDrone {
    Renew(Renew),
    ReportStates(ReportStates),
    /// Acknowledges actions. An empty `action_ids` means that the drone has closed this session's socket.
    AckActions {
        drone_id: DroneId,
        session: String,
        action_ids: Vec<String>,
    },
    /// An activity notice: how long the drone's backends have been without connections.
    Activity {
        drone_id: DroneId,
        incarnation: String,
        /// The notice's sequence number within this run of the drone. For each backend, the latest wins.
        activity_id: i64,
        items: Vec<ActivityReport>,
    },
    /// The drone is shutting down and takes no new backends.
    Stopping {
        drone_id: DroneId,
        session: String,
    },
    Listed(Listed),
    /// Like [`Renew`], and also adds the keys to the drone's renewal rounds, which renew keys in bulk.
    RenewAndJoin(Renew),
    RenewRound {
        drone_id: DroneId,
        round: RenewRound,
    },
}

impl FromDrone {
    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::Renew(_)
            | Self::ReportStates(_)
            | Self::AckActions { .. }
            | Self::Activity { .. }
            | Self::Stopping { .. }
            | Self::Listed(_) => FORMAT_LEVEL_FIRST,
            Self::RenewAndJoin(_) | Self::RenewRound { .. } => FORMAT_LEVEL_ROUNDS,
        }
    }

    /// Returns how much the command counts towards [`crate::drones::BATCH_ITEMS_MAX`]: its items, plus one.
    pub fn items(&self) -> usize {
        1 + match self {
            Self::Renew(renew) | Self::RenewAndJoin(renew) => renew.keys.len(),
            Self::RenewRound { round, .. } => round.leave.len(),
            Self::ReportStates(report) => report.reports.len(),
            Self::AckActions { action_ids, .. } => action_ids.len(),
            Self::Activity { items, .. } => items.len(),
            Self::Stopping { .. } => 0,
            Self::Listed(listed) => listed.items(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegisterDrone {
    pub cluster: String,
    /// Unique within `cluster`.
    pub name: String,
    pub pool: String,
    /// Identifies one run of the drone's process. For a Plane drone, the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    /// The drone's IP address, or empty if unknown.
    pub address: String,
    pub session: String,
    /// Member id of the controller that serves the session.
    pub controller: u64,
    /// Takes the name even from a recently active drone process. Set if that process's session is dead.
    pub take_over: bool,
    pub offer: Offer,
    pub version: String,
    pub git_hash: String,
    /// The drone supports keys with their own ttl.
    pub own_leases: bool,
    /// The digest of the drone's backends, sent only with `own_leases`. If it matches the drone's record, the
    /// drone need not send a list of its backends ([`crate::drones::Listing`]).
    pub digest: Option<BackendsDigest>,
    pub condition: DroneCondition,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatItem {
    pub drone_id: DroneId,
    /// The heartbeat is ignored if the drone has a newer session.
    pub session: String,
    pub local_time_ms: i64,
    /// How much faster the drone's clock runs than its controller's, once measured. For display only.
    pub clock_error_ppm: Option<i32>,
}

/// A drone's reports of its backends' states, in the order in which it sent them.
///
/// Reports of an older session are ignored, since the drone resends unacknowledged reports. They may also
/// come from an earlier process, which does not know of the spawns sent to its successor.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReportStates {
    pub drone_id: DroneId,
    pub session: String,
    pub reports: Vec<StateReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StateReport {
    pub backend_id: String,
    pub state: BackendState,
    /// The backend's fencing token. `None` from a Plane drone.
    pub token: Option<FencingToken>,
}

/// One batch of differences between the state and a drone's backend list ([`crate::drones::Listing`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Listed {
    pub drone_id: DroneId,
    pub session: String,
    /// Backends that the drone did not list, with their tokens.
    pub absent: Vec<(String, FencingToken)>,
    /// Backends in the drone's list that must end. The order to terminate them is sent again.
    pub ending: Vec<String>,
    /// Backends in the drone's list whose spawn order arrived but was not acknowledged.
    pub received: Vec<String>,
    /// This is the last batch, which completes the drone's backend list and lets it get actions again.
    pub last: bool,
}

impl Listed {
    pub fn items(&self) -> usize {
        self.absent.len() + self.ending.len() + self.received.len()
    }
}

/// A drone's report of one backend's connections.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActivityReport {
    pub backend_id: String,
    pub token: Option<FencingToken>,
    /// How long the backend has had no connection. `None` while it has one.
    pub idle_ms: Option<u64>,
}

// The field order is the stored format. Only append optional fields.
extensible!(RegisterDrone {
    cluster, name, pool, incarnation, data_id, address, session, controller, take_over, offer, version, git_hash;
    own_leases: FORMAT_LEVEL_OWN_LEASES,
    digest: FORMAT_LEVEL_OWN_LEASES,
    condition: FORMAT_LEVEL_PLACEMENT,
});

encode_with_mask!(RegisterDrone);

/// Renews keys whose backends run on one drone.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Renew {
    pub drone_id: DroneId,
    pub keys: Vec<RenewKey>,
}
