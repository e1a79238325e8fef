//! Code shared by the WebSockets of drones, proxies and DNS servers.
//!
//! ```text
//!                 ┌─ Connection ─────────────────────────────┐
//!   drone, proxy, │ stream ─▶ handshake ─▶ messages ─▶ the session, or a Service
//!   DNS server ═══╡                                     │    │
//!                 │ writer ◀─ out ◀──────── Outbox ◀────┘    │
//!                 └──────────────────────────────────────────┘
//! ```
//!
//! Drones have their own [`crate::session`]. [`service`] serves the requests of proxies and DNS servers.

mod connection;
mod end;
pub mod handshake;
mod outbox;
pub mod service;

pub use connection::{Connection, json_frame};
pub use end::End;
pub use outbox::{BUSY_BYTES, BUSY_MESSAGES, Outbox, WAITING_MAX};
