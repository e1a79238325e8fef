//! The sending end of Raft's traffic: openraft's network, and probes of links.

pub mod network;
pub mod probes;
