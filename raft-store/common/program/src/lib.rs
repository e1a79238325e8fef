//! What Holdfast's programs share around their own work: settings, the way to a controller, and the metrics endpoint.
//!
//! This crate is an unpublished part of the programs, and its items may change.

pub mod discovery;
#[cfg(feature = "fake-controller")]
pub mod fake_controller;
#[cfg(feature = "authority")]
pub mod joining;
pub mod link;
pub mod metrics;
pub mod settings;
