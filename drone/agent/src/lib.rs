//! The drone's decisions, without any IO: the [`Agent`] takes inputs and returns the effects to carry out.
//!
//! This crate is internal to the Holdfast programs and has no stable API.
//!
//! ```text
//!   Input, drone time ──▶ Agent ──▶ Effect…
//!                           ├ admission       which spawns are taken
//!                           ├ lease           when to renew a key, when to end its backend
//!                           ├ backend_state   what is reported of a backend
//!                           ├ outbox          reports that are not acknowledged yet
//!                           └ activity        which backends are in use
//! ```
//!
//! [`journal`](judge) defines a drone's durable record of each backend, and how a later drone interprets it.
//! [`files`] has the state machines for working copies, which are independent of the agent.

mod activity;
mod admission;
mod agent;
mod backend_state;
mod clock;
pub mod files;
mod journal;
mod lease;
mod outbox;
mod proof;
mod renewal_wait;
mod tables;

pub use activity::{PortActivity, ScanTarget};
pub use agent::{Agent, CreateFailure, Effect, Input, Load, Spawn, Start};
pub use backend_state::{Desired, Left, Observation};
pub use clock::DroneClock;
pub use journal::{
    Boot, Content, Damage, DirVerdict, END, EndNote, FileId, Found, JOURNAL, JOURNAL_BYTES_MAX, Judged,
    OUTCOME_BYTES_MAX, Record, judge,
};
pub use outbox::Outbox;
pub use proof::{CONTAINER_NOTE, ContainerNote, Evidence, Proof};
pub use renewal_wait::RenewalWait;
