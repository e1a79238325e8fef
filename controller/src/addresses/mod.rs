//! Sends the addresses of the cluster's machines and proxies to drones with isolated backends.
//!
//! ```text
//!   proxy ──handshake──▶ its controller ──entry──▶ the state ──▶ every controller ──▶ its drones
//!                        (recorder)                              (directory, feed)
//! ```
//!
//! The list is derived only from replicated state, so all controllers agree on it. Delivery is asynchronous:
//! a drone drops packets from a proxy that it does not know yet, and TCP retransmits them.

mod directory;
mod feed;
mod recorder;

pub use feed::{AddressFeed, AddressSubscription};
pub use recorder::keep_recording;
