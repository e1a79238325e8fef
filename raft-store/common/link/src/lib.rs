//! The WebSocket from a drone or a proxy to a controller: the choice of controller, and flow control.
//!
//! This crate is an unpublished part of the programs, and its items may change.

pub mod discovery;
pub mod flow_control;
pub mod interfaces;
