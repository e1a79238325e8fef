//! A controller of Holdfast: the HTTP API and the drones' sessions around one replica.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//!   clients ──HTTP──▶ routes ───┬─▶ connect, drones ────▶ proposals ═══▶ leader ═══▶ every replica's apply
//!                               └─▶ reads ◀── linearizable or local state ◀─────────────────────┤
//!   drones ──WebSocket─▶ session ─▶ heartbeats, renewals, reports, acknowledgements ─▶ proposals│
//!   proxies ─WebSocket─▶ proxies ─▶ keep-alives, certificate leases ────────────────────▶       │
//!                          ▲                                                                    │
//!                          └── actions ◀── wakeups ◀── effects of applied entries ◀─────────────┘
//! ```
//!
//! Every controller serves every path. Writes reach the leader as proposals, and jobs reach a drone's
//! controller over the peer connections (`drones/relayed_jobs.rs`). A few reads are forwarded over HTTP
//! (`http/forwarding.rs`). No type of openraft or RocksDB appears here.
//!
//! The modules, from the top. A test checks that their imports form no cycle.
//!
//! - `lifecycle` starts and stops the program.
//! - `routes` and `console` serve HTTP. `session` serves drones and `proxies` proxies, over `websocket`.
//! - `connect`, `starts`, `files`, `code`, `certificates`, `acme` and `health` have one feature each.
//! - `http` authorises and parses requests, and `app` holds the shared state.
//! - `drones` (with placement), `fleet`, `addresses` and `reach` track drones, proxies and machines.
//! - `proposals` writes to the log. `wakeups` and `key_feed` announce applied changes.
//! - `settings`, `server`, `limits`, `reporting`, `error`, `blocking` and `secrets` are used throughout.
//!
//! Invariants (the numbers are those of the design):
//!
//! 4. *No resurrection*: this crate decides nothing about a key. It proposes, and `apply` decides.
//! 7. *Bounded*: bodies, queues, waiting requests, streams and sockets have named bounds. A request beyond one is
//!    refused with `Overloaded` or `InvalidRequest`.
//! 8. *Unknown outcomes are reported as unknown*: every proposal has a deadline. `NoLeader` means that
//!    nothing was done; otherwise the answer is `OutcomeUnknown`. Only idempotent commands are retried. A
//!    drone's registration never is: a late copy could revive a replaced session and give a key two backends.

mod acme;
mod addresses;
mod app;
mod blocking;
mod certificates;
mod code;
mod connect;
mod console;
mod drones;
mod error;
mod files;
mod fleet;
mod health;
mod http;
mod key_feed;
mod lifecycle;
mod limits;
mod proposals;
mod proxies;
mod reach;
mod reporting;
mod routes;
mod secrets;
mod server;
mod session;
mod settings;
mod starts;
#[cfg(test)]
mod test_records;
mod wakeups;
mod websocket;

/// The controller's IO-free decision logic, exported only for the simulation in `tests/simulation`.
#[doc(hidden)]
pub mod simulated {
    pub use crate::connect::{AsOf, ConnectState, step};
    pub use crate::drones::name_owner::is_owned_elsewhere;
    pub use crate::drones::schedule::{DroneList, DronePresence};
    pub use crate::limits::turns::Turns;
    pub use crate::routes::locks::granted;
    pub use crate::session::decisions::*;
    pub use crate::starts::unsaved_alarms::{SETTLE_PAUSE, settlements};
    pub use crate::starts::{
        PlacedStart, Placer, START_INTERVAL, StartLoop, are_frozen, due_starts, passed_trials,
    };
}
/// Lists the `/ctrl` endpoints with their allowed roles, for the documentation's tests.
#[doc(hidden)]
pub use routes::endpoint_roles;

pub use lifecycle::program::run_program;
pub use lifecycle::{disk_full, restore, serve};
pub use server::tls;
pub use settings::config;

/// The parsers of network input, exported only for the fuzzer in `tests/fuzz`.
#[doc(hidden)]
pub mod fuzzed {
    pub use crate::http::json::parse_object;
    pub use crate::secrets::connection_token::{read as read_token, seal_position, unseal_position};
    pub use crate::session::frames::{Frame, read as read_frame};
    pub use crate::session::registration::check as check_drone_handshake;
    pub use crate::websocket::handshake::read as read_handshake;
}
