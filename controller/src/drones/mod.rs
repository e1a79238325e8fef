//! This controller's in-memory state about drones, and the placement of backends on them.

pub mod backend_usage;
pub mod clock_census;
pub mod closed_sessions;
pub mod drone_clocks;
pub mod kept_files;
pub mod launch_needs;
pub mod live_sessions;
pub mod name_owner;
pub mod relayed_jobs;
pub mod reserved;
pub mod routed_ports;
pub mod schedule;
pub mod shortage;
