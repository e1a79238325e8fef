//! Flow control that keeps lease renewals from queueing behind bulk data on a slow controller-drone link.
//!
//! ```text
//!   renewals, heartbeats ─────────────────────────────┐
//!                                                     ▼
//!   all else ──▶ [ SendQueue: lanes ] ──▶ window ──▶ socket ═══▶ Parts ──▶ messages
//!                                           ▲                      │
//!                                           └──────── pong ◀── ping (bytes sent so far)
//! ```
//!
//! A renewal cannot overtake bytes already buffered in the kernel or the network. The sender therefore holds
//! messages back until the peer has read nearly all earlier ones, which it learns from WebSocket pongs. A
//! message that is large for the link is split into parts, if the peer supports that.

mod parts;
mod send_queue;
mod silence;
mod window;

pub use parts::{BadPart, Parts};
pub use send_queue::{Frame, Lane, Outgoing, SendQueue};
pub use silence::{Silence, SilenceLimit};

/// A header that pads the WebSocket upgrade request by [`PADDING_BYTES`], and that the controller echoes. It
/// detects a network path that drops large packets: on such a path the socket fails to open.
pub const PADDING_HEADER: &str = "x-holdfast-padding";
/// Enough padding to fill an Ethernet packet.
pub const PADDING_BYTES: usize = 1_500;
