//! Tells drones with isolated backends where the cluster's machines and proxies are.
//!
//! ```text
//!   proxy ──handshake──▶ its controller ──entry──▶ the state ──▶ every controller ──▶ its drones
//!                        (recorder)                              (directory, feed)
//! ```
//!
//! The list follows from the replicated state alone, so it is the same at every controller and under every
//! leader. Nothing waits for it to arrive: a drone drops the packets of a proxy that it does not know yet,
//! and TCP sends them again.

mod directory;
mod feed;
mod recorder;

pub use feed::{AddressFeed, AddressSubscription};
pub use recorder::keep_recording;
