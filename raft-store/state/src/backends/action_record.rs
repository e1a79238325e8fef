//! The orders that wait for a drone.

use super::launch::Launch;
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::{LeaseConfig, TerminationKind, TerminationReason};

impl OneVersion for ActionRecord {}

/// `actions/{drone id}{log index}{sub}`: an order for a drone. It is kept until the drone has it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActionRecord {
    pub backend_id: String,
    pub action: PendingAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "most actions are spawns, and few are decoded at a time")]
pub enum PendingAction {
    /// Start the backend.
    Spawn {
        target: SpawnTarget,
        /// The drone's clock at the last heartbeat before the acquisition. A Plane drone counts its deadlines from there; one
        /// of our own from the same moment on the clock of the incarnation that gets the spawn.
        local_time_ms: i64,
        /// When that heartbeat was recorded. The spawn is void `soft_terminate` later.
        heartbeat_at_ms: u64,
        /// Lease durations at the acquisition.
        lease: LeaseConfig,
        token: u64,
        launch: Launch,
    },
    /// End the backend.
    Terminate { kind: TerminationKind, reason: TerminationReason },
}

/// To whom a spawn may be sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SpawnTarget {
    /// One incarnation of our own drones, in all of its sessions. It starts no backend twice.
    Incarnation(String),
    /// One session of a Plane drone, once: it may start a backend twice.
    Session {
        session: String,
        /// Address of the session for which the key was acquired. Later sessions must come from there.
        address: String,
    },
}
