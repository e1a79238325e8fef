//! The WebSocket between a controller and a drone or a proxy: which controller to connect to, and the flow control on it.
//!
//! This crate is an unpublished part of the programs, and its items may change.

pub mod discovery;
pub mod flow_control;
pub mod interfaces;
