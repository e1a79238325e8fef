//! What drones tell the cluster: their sessions, lists and reports, and the ends of backends that follow.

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
