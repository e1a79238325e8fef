//! Accepts and serves HTTP connections.

pub mod client_stream;
pub mod listener;
pub mod tls;
