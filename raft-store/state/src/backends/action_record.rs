use super::launch::Launch;
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::{FencingToken, LeaseConfig, TerminationKind, TerminationReason};

impl OneVersion for ActionRecord {}

/// `actions/{drone id}{log index}{sub}`: an order for a drone, kept until the drone acknowledges it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActionRecord {
    pub backend_id: String,
    pub action: PendingAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "most actions are spawns, and few are decoded at a time")]
pub enum PendingAction {
    Spawn {
        target: SpawnTarget,
        /// The drone's clock at its last heartbeat before the key was acquired. A Plane drone counts the
        /// lease from this value. For a Holdfast drone, `lease_from_ms` recomputes it when sending.
        local_time_ms: i64,
        /// The cluster time of the drone's last heartbeat. The spawn expires `soft_terminate_ms` later.
        heartbeat_at_ms: u64,
        /// The lease durations when the key was acquired.
        lease: LeaseConfig,
        token: FencingToken,
        launch: Launch,
    },
    Terminate {
        kind: TerminationKind,
        reason: TerminationReason,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SpawnTarget {
    /// Send the spawn to any session of this run of a Holdfast drone, which never starts a backend twice.
    Incarnation(String),
    /// Send the spawn once, to this session of a Plane drone. Plane could otherwise start the backend twice.
    Session {
        session: String,
        /// The drone's IP address when the key was acquired. The spawn is resent only to the same address.
        address: String,
    },
}
