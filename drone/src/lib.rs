//! The Holdfast drone: runs backends on one machine, renews their keys, and stops them at their deadlines.
//!
//! This crate is internal to the Holdfast programs and has no stable API.
//!
//! ```text
//!                   ┌─────────────────────────── holdfast-drone ───────────────────────────┐
//!   controllers ◀─▶ │ session ◀─▶ event_loop ──Desired──▶ runtime ──Update──▶ guard process │ ──▶ backend
//!    WebSocket      │ discovery    Input ▼ ▲ Effect  ◀──Observation──┘   ◀──Report──┘        │
//!                   │              holdfast-agent                                          │
//!                   └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! `holdfast-agent` makes all decisions and does no IO. `holdfast-guard` supervises one backend and outlives
//! the drone. A restarted drone finds the backend by its journal and adopts it through its guard.
//!
//! | folder | job |
//! | --- | --- |
//! | `program` | the commands: run a drone, check the machine, check new settings |
//! | `event_loop`, `channels` | carry out the agent's effects; connect tasks to the loop and the controller |
//! | `session`, `reporting` | the socket to a controller; the drone's condition and metrics |
//! | `runtime`, `inherited` | run processes and containers; reach earlier drones' guards and reap orphans |
//! | `files` | wraps the runtime: prepares a key's working copy before a start, and saves it |
//! | `probes` | find out whether a backend is ready, alive and in use |
//! | `backend_socket`, `exec` | serve a backend's own requests; run commands in it |
//! | `logs`, `output_archive` | stream a backend's output; keep it after the end |
//! | `disk`, `resources`, `isolation` | the data directory; memory and ports; a network for each backend |
//!
//! Invariants (numbers in brackets are those of the design):
//!
//! 1. A backend runs only before the `hard_terminate_at` of the latest deadlines granted for its key and token. Drone,
//!    guard *and* the init of its PID namespace enforce it, on `CLOCK_BOOTTIME`, so that it holds while the drone is dead
//!    or the guard is stopped, and through a suspension of the machine (1).
//! 2. Deadlines count from when a request was *sent*, not from its response, and never decrease (1, 4).
//! 3. A backend id is started at most once, never after its `soft_terminate_at`, and never under deadlines
//!    from an earlier process's clock (1).
//! 4. `terminated` frees the key at once, so it is reported only after all the backend's processes are gone
//!    (1). An inherited backend's guard must have confirmed that, or have been killed along with them.
//! 5. States are reported in order, and repeated until they are acknowledged.
//! 6. Every queue, log, map and wait has a named bound (7).
//! 7. A backend's journal is durable before its guard starts. A controller's termination request is
//!    acknowledged once it is durable, so that a later drone can carry it out, or once it is carried out.
//! 8. Inherited backends are adopted, reported or ended independently, so none delays another. A spawn waits
//!    only for an earlier backend of its own key.

mod backend_socket;
mod blocking;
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

// Exported for tests that stand in for a drone or a part of one.
pub use backend_socket::{BackendSocket, check_socket_request};
pub use channels::event::{Event, SessionEvent};
pub use disk::data_dir::DataDir;
pub use holdfast_link::discovery::{Discovery, Members};
pub use inherited::adopt::Link;
pub use random_id::random_id;
pub use runtime::agent_link::AgentLink;
pub use runtime::process::ProcessRuntime;
pub use runtime::supervised::Supervised;
pub use runtime::{BackendSpec, FilesDir, Runner};
pub use session::{Holdings, Identity, Session};
