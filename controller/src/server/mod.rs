//! Accepts and serves HTTP connections.

pub mod client_socket;
pub mod listener;
pub mod tls;
