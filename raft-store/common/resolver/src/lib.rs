//! Name resolution for all connections of Holdfast: a slow or failed name server must not cause an outage.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! A process remembers the last good addresses of each name. Every new connection starts a lookup with the system's resolver, and
//! uses the remembered addresses unless that lookup succeeds within 100 ms.
//!
//! Invariants:
//!
//! 1. A name has at most one lookup at a time. It runs on a thread of its own and not in the runtime's blocking pool, which disk
//!    work needs and which the runtime waits for at exit.
//! 2. The result of a lookup is kept even if its caller has timed out.
//! 3. A failed or empty lookup never replaces addresses.
//! 4. Only addresses come from here. Callers verify certificates against the name.

mod cache;
mod connect;
#[cfg(feature = "http")]
pub mod http;

pub use cache::cached;
pub use connect::{connect, race};
