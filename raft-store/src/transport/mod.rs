//! Peer traffic: a binary stream on its own listener.
//!
//! Every connection begins with a [`wire::Hello`] that names the sender, the receiver and the purpose
//! (checked by [`hello`]), or with a question to a process that has no member id yet
//! ([`crate::membership::waiting`]):
//!
//! ```text
//! rpc       requests with ids, answered in any order: pulses, votes, heartbeats, forwarded proposals, read confirmations
//! append    AppendEntries in order, answered in order, many in flight
//! snapshot  one snapshot: header, checksummed chunks, one answer
//! channel   whatever the controllers around two replicas exchange in bulk
//! ```
//!
//! With certificates, all traffic is encrypted and each side verifies the other ([`certificates`]).

pub mod certificates;
pub mod client;
pub mod confirmations;
pub mod contacts;
pub mod contradiction;
#[cfg(test)]
mod contradiction_test;
pub mod directory;
pub mod early_election;
pub mod empty_append_delay;
pub mod endpoint;
pub mod frames;
pub mod hello;
pub mod known_prefix;
pub mod leader_link;
pub mod learner_gate;
pub mod opening;
pub mod other_clusters;
pub mod sightings;
pub mod spares;
pub mod wire;
