//! Both ends of Raft's traffic: openraft's network, and the server that takes what peers send.

pub mod network;
pub mod probes;
pub mod server;
