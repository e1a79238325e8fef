//! Name resolution for all connections of Holdfast: a slow or failed name server must not cause an outage.
//!
//! The process caches the last good addresses of each name. Every new connection starts a lookup with the
//! system's resolver, and uses the cached addresses unless that lookup succeeds within 100 ms.
//!
//! Invariants:
//!
//! 1. A name has at most one lookup at a time. It runs on its own thread, because the runtime's blocking pool
//!    is needed for disk IO and would delay the process's exit.
//! 2. The result of a lookup is kept even if its caller has timed out.
//! 3. A failed or empty lookup never replaces addresses.
//! 4. This crate supplies only addresses. Callers verify certificates against the name.

mod cache;
mod connect;
#[cfg(feature = "http")]
pub mod http;

pub use cache::cached;
pub use connect::{connect, race};
