//! Failure detection, elections and hand-overs, with timeouts that follow the measured round trips.
//!
//! openraft's timers are fixed at its start, and they bound how long it waits for a response too. So they are either too short
//! for a slow link or too long for a fast failover. Here they are long, and only a backstop. Instead every member sends every
//! other one a [`pulse::Pulse`] four times per election timeout, and at once when its role changes:
//!
//! ```text
//!   pulses in and out ─▶ peers: who is linked, how fast ─▶ decide: role, and what to do ─▶ run: heartbeat, stand, hand over
//! ```
//!
//! - Two members are *linked* while each hears the other. A link that passes pulses but no real traffic is *narrow* ([`probe`]),
//!   and counts only while no voter reaches a quorum without such links.
//! - A leader *leads* while it is linked to a quorum that acknowledges its appends. Otherwise it gives way, and says so.
//! - A member that is linked to no such leader is *free*. One that is linked to a quorum of free members with no newer log
//!   stands for election. This takes the place of the pre-vote: a minority raises no term.
//! - A leader hands over to a voter that has long been far faster, or linked to more of the others.
//!
//! No safety rests on any of this. Raft allows an election at any moment, and a quorum confirms every read.

pub mod decide;
#[cfg(test)]
mod decide_test;
pub mod explain;
pub mod failure_detector;
pub mod probe;
pub mod pulse;
pub mod run;
pub mod shared;
pub mod timing;
