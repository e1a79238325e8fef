//! The WebSocket from a drone or a proxy to a controller: the choice of controller, and flow control.

pub mod discovery;
pub mod flow_control;
pub mod interfaces;
