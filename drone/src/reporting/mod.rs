//! The drone's health reports to the controllers, and its Prometheus metrics.

pub mod condition;
pub mod metrics;
