//! The Holdfast drone: runs backends on one machine, renews their keys, and ends them on the deadline.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//!                   ┌─────────────────────────── holdfast-drone ───────────────────────────┐
//!   controllers ◀─▶ │ session ◀─▶ event_loop ──Desired──▶ runtime ──Update──▶ guard process │ ──▶ backend
//!    WebSocket      │ discovery    Input ▼ ▲ Effect  ◀──Observation──┘   ◀──Report──┘        │
//!                   │              holdfast-agent                                          │
//!                   └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! `holdfast-agent` decides everything and does no IO; `event_loop` carries its effects out. `holdfast-guard` is the process
//! above each backend that outlives the drone: the next drone finds the backend by its journal and adopts it through its
//! guard. `files` wraps the runtime: it brings a key's files before a start, and saves them after an end.
//! `backend_socket` serves the requests of the backends themselves. `isolation` gives each a network of its own.
//!
//! Invariants (numbers in brackets are those of the design):
//!
//! 1. A backend runs only before the `hard_terminate_at` of the latest deadlines granted for its key and token. Drone,
//!    guard *and* the init of its PID namespace enforce it, on `CLOCK_BOOTTIME`, so that it holds while the drone is dead
//!    or the guard is stopped, and through a suspension of the machine (1).
//! 2. Deadlines count from the moment at which a request was *made*, not from its answer. They never go back (1, 4).
//! 3. A backend id is started at most once, and not after its `soft_terminate_at`, and not by deadlines of an earlier
//!    process's time (1).
//! 4. `terminated` is reported only when nothing of the backend is left, since it frees the key at once (1); so of a
//!    backend that an earlier process has started only when its guard says so, or was killed with all that it held.
//! 5. States are reported in order, and repeated until they are acknowledged.
//! 6. Every queue, log, map and wait has a named bound (7).
//! 7. A backend is durably in the journal before its guard is started. An end that a controller asked for is acknowledged
//!    once it is durable, so that a later drone can carry it out, or once it is carried out.
//! 8. What earlier drones left is adopted, reported or ended backend by backend: none of them delays another one. A spawn
//!    waits for an earlier backend of its own key alone.

mod backend_socket;
mod channels;
mod config;
mod disk;
mod event_loop;
mod exec;
mod files;
mod inherited;
mod isolation;
mod logs;
mod output_archive;
mod probes;
mod program;
mod random_id;
mod reporting;
mod resources;
mod runtime;
mod session;

pub use config::Config;
pub use files::StoreVariables;
pub use holdfast_agent::DroneClock;
pub use program::check::{CHECK_ARGUMENT, check};
pub use program::check_settings::{CHECK_SETTINGS_ARGUMENT, check_settings};
pub use program::run::run;

// For tests that play a drone, or a part of one.
pub use backend_socket::BackendSocket;
pub use channels::event::{Event, SessionEvent};
pub use disk::data_dir::DataDir;
pub use holdfast_link::discovery::{Discovery, Members};
pub use inherited::adopt::Link;
pub use random_id::random_id;
pub use runtime::command::{CommandStreams, OutputPiece, RunningCommand};
pub use runtime::process::ProcessRuntime;
pub use runtime::supervised::Supervised;
pub use runtime::{BackendSpec, FilesDir, Runtime};
pub use session::{Holdings, Identity, Session};
