//! What the drone reports about itself, to the controllers and to Prometheus.

pub mod condition;
pub mod metrics;
