//! Applies drones' registrations, backend lists and state reports, and ends backends accordingly.

mod commands;
mod ends;
mod limits;
mod listed;
mod listing;
mod lost;
mod registration;
mod reports;
mod sweep;
mod time_limits;

pub use commands::{
    ActivityReport, FromDrone, HeartbeatItem, Listed, RegisterDrone, Renew, ReportStates, StateReport,
};
pub use limits::*;
pub use listing::{Differences, Listing};

pub(crate) use listed::apply_listed;
pub(crate) use lost::{declare_drone_lost, undo_drone_lost};
pub(crate) use registration::{drain_drone, note_stopping, record_heartbeats, register_drone};
pub(crate) use reports::report_states;
pub(crate) use sweep::{sweep_drones, sweep_terminated};
pub(crate) use time_limits::{enforce_time_limits, record_activity};
