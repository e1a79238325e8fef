//! What members tell each other about themselves.

use crate::raft::encoding::WireLogId;
use bincode::{Decode, Encode};
use std::time::Duration;

/// Stands for the round trip of a [narrow](super::probe) link.
pub const NARROW: Duration = Duration::MAX;

/// A member's part in the leadership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Role {
    /// The member was elected, and a quorum follows it.
    Leading,
    /// The member is linked to a member that leads.
    Following,
    /// The member has just started, voted or stood, and waits for the result.
    #[default]
    Electing,
    /// The member has no leader, and would vote for a new one.
    Free,
}

/// The state of a member. The response to a pulse is the receiver's own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Pulse {
    /// The number of the sender's start, and a count within it. Pulses on two connections can be reordered.
    pub number: (u64, u64),
    pub term: u64,
    pub role: Role,
    /// Whether it would stand for election.
    pub may_lead: bool,
    /// Whether it was slow only while it led, which suggests that the load was the cause.
    pub was_slow: bool,
    pub last_log: Option<WireLogId>,
    /// Its log is committed and durable up to this index.
    pub stable_index: u64,
    /// The members that it hears, with the median round trip if it has measured one, or `NARROW`.
    pub hears: Vec<(u64, Option<Duration>)>,
    /// The round trip within which it reaches a quorum; none if it reaches none. If it needs narrow links for that, the
    /// time after which a response is given up.
    pub quorum: Option<Duration>,
    /// How many voters it could serve as the leader, of those that are part of a healthy majority.
    pub reach: usize,
}

impl Pulse {
    /// The end of its log, in the order in which voters compare logs.
    pub fn log(&self) -> Option<(u64, u64)> {
        self.last_log.map(|id| (id.term, id.index))
    }

    /// Whether this differs from an earlier pulse in a way that must not wait for the next interval.
    pub fn is_news(&self, earlier: &Self) -> bool {
        let link = |(id, trip): &(u64, Option<Duration>)| (*id, *trip == Some(NARROW));
        (self.term, self.role, self.may_lead) != (earlier.term, earlier.role, earlier.may_lead)
            || !self.hears.iter().map(link).eq(earlier.hears.iter().map(link))
    }
}
