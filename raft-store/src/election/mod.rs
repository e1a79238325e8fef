//! Failure detection, elections and hand-overs, with timeouts that follow the measured round trips.
//!
//! openraft's timers are fixed at startup, so they are too short for a slow link or too long for a fast
//! failover. Here they are long and only a backstop. Instead, every member sends every other a status message
//! ([`pulse::Pulse`]) four times per election timeout, and at once when its role changes:
//!
//! ```text
//!   pulses in and out ─▶ peers: who is linked, how fast ─▶ decide: role, and what to do ─▶ run: heartbeat, stand, hand over
//! ```
//!
//! - Two members are *linked* while each hears the other. A link that passes pulses but no real traffic is *narrow* ([`probe`]),
//!   and counts only while no voter reaches a quorum without such links.
//! - A leader *leads* while it is linked to a quorum that acknowledges its appends. If not, it steps down.
//! - A member that is linked to no such leader is *free*. It stands for election when it is linked to a
//!   quorum of free members with no newer log. This replaces the pre-vote: a minority never raises the term.
//! - A leader hands over to a voter that has been much faster, or linked to more voters, for a while.
//!
//! Safety does not depend on this: Raft allows an election at any time, and a quorum confirms every read.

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
