//! The drone's decisions, without any IO: the [`Agent`] takes what happens and answers what has to be done.
//!
//! This crate is an unpublished part of the programs, and its items may change.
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
//! [`journal`](judge) is a drone's durable record of each backend, and how a later drone interprets it.
//! [`files`] has the state machines for working copies, of which the agent knows nothing.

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
