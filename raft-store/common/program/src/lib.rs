//! What Holdfast's programs share around their own work: settings, the way to a controller, and the metrics endpoint.

pub mod discovery;
#[cfg(feature = "fake-controller")]
pub mod fake_controller;
pub mod metrics;
pub mod settings;
