//! Deterministic simulation: the real controller and drone code in virtual time.
//!
//! This crate is unpublished test code, and its items may change.
//!
//! One seed gives a cluster of 3 to 5 controllers, drones, clients, and everything that goes wrong with them. The same seed
//! gives the same run, to the last message.
//!
//! ```text
//!   world    events in the order of real time: messages, faults, deadlines, clients, the operator
//!     │ ▲
//!     ▼ │    controller   the real openraft, state machine, hello, membership and session decisions
//!   runtime  drone        the real agent and guard timelines
//!     │
//!     ▼      invariants   told of everything that happens, at once
//! ```
//!
//! | module | holds |
//! | --- | --- |
//! | `runtime` | openraft's asynchronous runtime, with processes that have clocks of their own, and can be paused and killed |
//! | `raft` | openraft on simulated disks and connections |
//! | `controller` | what a controller's process does, by the code of `raft-store` and `controller` |
//! | `drone` | machines, guards and the process of a drone, by the code of `drone/agent` and `drone/guard` |
//! | `world` | the queue of events, the network, the store for files, clients, the operator, faults |
//! | `invariants` | what must hold, one file for each |
//!
//! `docs/internals/testing.md` says how to run it, what it covers and what it does not.

#![allow(clippy::expect_used, reason = "a simulation that cannot go on has found something")]
#![allow(clippy::cast_possible_truncation, reason = "simulated times and counts are small")]

mod campaign;
mod controller;
mod dice;
mod drone;
mod invariants;
mod options;
mod raft;
mod report;
mod run;
mod runtime;
mod world;

/// A simulation allocates much and on one thread.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

pub use campaign::Campaign;
pub use controller::Connected;
pub use invariants::Violation;
pub use options::{MINUTES_DEFAULT, Options};
pub use report::Counts;
pub use run::{Outcome, run};
pub use world::{Breakage, Failure, Fault, Lasting, Operation, scripted};

/// What the tests try without a world.
pub mod parts {
    pub use crate::invariants::KeptKeysRun;
    pub use crate::invariants::progress::{CATCH_UP_NS_MAX, HAND_OVER_NS_MAX, Measured, Progress};
    pub use crate::runtime::{Clock, EXACT_PPM, SimWatch};
    pub use crate::world::{MS, SECOND};
}
