//! Why no drone can take a backend.

/// In the order of how close a drone comes to taking it. The text completes "no drone can take the backend: ".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Shortage {
    #[error("no drone of its cluster and pool is connected")]
    NoDrone,
    #[error("no drone of its pool has the labels that it asks for")]
    Labels,
    #[error("the drones of its pool are too old for a ttl_ms")]
    OwnLeases,
    #[error("all suitable drones are draining or shutting down")]
    Draining,
    #[error("all suitable drones have reached their --max-backends")]
    Full,
    #[error("its memory limit does not fit within the --max-memory of any drone")]
    Memory,
    #[error("the room that is left is reserved for kept keys")]
    Reserved,
    #[error("the suitable drones are still connecting")]
    Connecting,
}
