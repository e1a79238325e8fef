//! Simulated drones: the drone's end of the socket, with as much behaviour as a test wants.
//!
//! - [`Frames`] answers pings. A test sends and reads frames of any form.
//! - [`SimDrone`] adds the handshake and the list at registration. A test decides everything else, the drone's clock
//!   included, and so can play any schedule: acknowledgements that get lost, clocks that go back, reports that come late.
//! - [`Behaviour`] does everything that a drone does, but runs nothing. [`LeanDrone`] connects it by a socket of its own, for
//!   the benchmarks, and [`AutoDrone`] runs that in a task, for load in tests. [`Fleet`] connects it by the real drone's session,
//!   with its discovery and backoff.

mod auto;
mod behaviour;
mod fleet;
mod frames;
mod identity;
mod lean;
mod manual;

pub use auto::AutoDrone;
pub use behaviour::{ADDRESS, Behaviour, Counts, Held, exited};
pub use fleet::{Arrival, DroneStats, Fleet};
pub use frames::{Frames, SimError};
pub use identity::{Disk, Identity, LocalClock};
pub use lean::LeanDrone;
pub use manual::{SimDrone, SpawnSeen};
