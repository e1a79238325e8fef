//! Keeps a socket between a controller and a drone usable for renewals, however slow the link is.
//!
//! ```text
//!   renewals, heartbeats ─────────────────────────────┐
//!                                                     ▼
//!   all else ──▶ [ SendQueue: lanes ] ──▶ window ──▶ socket ═══▶ Parts ──▶ messages
//!                                           ▲                      │
//!                                           └──────── pong ◀── ping (bytes sent so far)
//! ```
//!
//! Bytes that the kernel, a router or a load balancer has taken cannot be overtaken. So the sender holds messages back until
//! the other side has read nearly all earlier ones. It learns that from the pongs to its pings, which every WebSocket
//! implementation sends. A message that is large for the link is sent in parts, if the other side has announced that it
//! takes them.

mod parts;
mod send_queue;
mod silence;
mod window;

pub use parts::{BadPart, Parts};
pub use send_queue::{Frame, Lane, Outgoing, SendQueue};
pub use silence::{Silence, SilenceLimit};

/// A header of the request that opens a socket, which the controller repeats in its response. If it is [`PADDING_BYTES`]
/// long, the socket does not open on a path that drops large packets.
pub const PADDING_HEADER: &str = "x-holdfast-padding";
/// Fills a packet on Ethernet.
pub const PADDING_BYTES: usize = 1_500;
