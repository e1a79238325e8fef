//! The commands of drones.

use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_keys::{RenewKey, RenewRound};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::old_levels::{FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_ROUNDS};
use holdfast_types::{BackendState, BackendsDigest, DroneCondition, Offer};

/// A command of a drone, as part of a [`crate::log::Command::Batch`]. One that names a session or an incarnation is ignored if the drone
/// has a newer one.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FromDrone {
    Renew(Renew),
    ReportStates(ReportStates),
    /// The drone has received actions. Without any: it has closed the socket of this session.
    AckActions {
        drone_id: i32,
        session: String,
        action_ids: Vec<String>,
    },
    /// What the drone sees of the connections to its backends.
    Activity {
        drone_id: i32,
        incarnation: String,
        /// Grows within the incarnation. Of two notices about one backend the later one counts.
        activity_id: i64,
        items: Vec<ActivityReport>,
    },
    /// The drone is shutting down and takes no new backends.
    Stopping {
        drone_id: i32,
        session: String,
    },
    Listed(Listed),
    /// As [`Renew`], and the keys that are renewed join the drone's rounds of their ttls.
    RenewAndJoin(Renew),
    RenewRound {
        drone_id: i32,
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

    /// The command's share of [`crate::drones::BATCH_ITEMS_MAX`]: its keys, reports or ids, plus one.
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
    /// Unique in the cluster.
    pub name: String,
    pub pool: String,
    /// One run of the drone's process. A Plane drone gives none, so the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    /// IP address of the drone; empty if unknown.
    pub address: String,
    /// Random.
    pub session: String,
    /// Member id of the controller that serves the session.
    pub controller: u64,
    /// Take the name even from a recently heard incarnation, because the proposer found its session dead.
    pub take_over: bool,
    pub offer: Offer,
    pub version: String,
    pub git_hash: String,
    /// The drone takes keys with timelines of their own.
    pub own_leases: bool,
    /// The session needs no list if the drone's record has this digest ([`crate::drones::Listing`]). Set it only with `own_leases`.
    pub digest: Option<BackendsDigest>,
    pub condition: DroneCondition,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatItem {
    pub drone_id: i32,
    /// Ignored if the drone has a newer one.
    pub session: String,
    /// The drone's clock, in milliseconds.
    pub local_time_ms: i64,
    /// How much faster the drone's clock runs than its controller's, once measured. For display only.
    pub clock_error_ppm: Option<i32>,
}

/// States of backends, in the order in which the drone reported them.
///
/// A drone repeats on its next session what was not acknowledged. So reports of an older session can be ignored; they may
/// come from an earlier process, which does not know what its successor was sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReportStates {
    pub drone_id: i32,
    pub session: String,
    pub reports: Vec<StateReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StateReport {
    pub backend_id: String,
    pub state: BackendState,
    /// `None` from a Plane drone.
    pub token: Option<u64>,
}

/// Part of what follows from a drone's complete list of backends ([`crate::drones::Listing`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Listed {
    pub drone_id: i32,
    pub session: String,
    /// Backends that the drone did not list, with their tokens.
    pub absent: Vec<(String, u64)>,
    /// Listed backends whose end was asked for, or that are leaving. The drone is asked again.
    pub ending: Vec<String>,
    /// Listed backends whose spawn was not acknowledged. It has arrived.
    pub received: Vec<String>,
    /// No part follows: the list takes effect.
    pub last: bool,
}

impl Listed {
    /// How many backends it names.
    pub fn items(&self) -> usize {
        self.absent.len() + self.ending.len() + self.received.len()
    }
}

/// What a drone sees of the connections to one backend.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActivityReport {
    pub backend_id: String,
    /// `None` if the drone does not know it.
    pub token: Option<u64>,
    /// For how long the backend has had no connection, in milliseconds; `None` if it has some.
    pub idle_ms: Option<u64>,
}

// The order is the format: append optional fields, and change nothing else.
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
    pub drone_id: i32,
    pub keys: Vec<RenewKey>,
}
