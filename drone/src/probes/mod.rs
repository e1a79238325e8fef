//! Probes whether a backend is ready, alive and in use.

pub mod connections;
pub mod liveness;
pub mod prober;
pub mod readiness;
mod usage;
