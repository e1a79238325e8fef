//! The pulse: the status message that members exchange to detect failures.

use crate::raft::encoding::WireLogId;
use bincode::{Decode, Encode};
use std::time::Duration;

/// The sentinel round-trip time for a link that passes only small messages ([narrow](super::probe)).
pub const NARROW: Duration = Duration::MAX;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Role {
    /// The member was elected, and a quorum follows it.
    Leading,
    /// The member exchanges status messages with a leader, in both directions.
    Following,
    /// The member has just started, voted or stood for election, and waits for the result.
    #[default]
    Electing,
    /// The member has no leader, and would vote for a new one.
    Free,
}

/// A member's election status. The receiver responds with its own pulse.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Pulse {
    /// The sender's count of process starts, and a sequence number, to detect reordered pulses.
    pub number: (u64, u64),
    pub term: u64,
    pub role: Role,
    /// Whether the sender would stand for election.
    pub may_lead: bool,
    /// Whether the sender was slow only while it led, which suggests that load was the cause.
    pub was_slow: bool,
    pub last_log: Option<WireLogId>,
    /// The index up to which the sender's log is committed and durable.
    pub stable_index: u64,
    /// The members that the sender hears, each with its median round trip if measured, or `NARROW`.
    pub hears: Vec<(u64, Option<Duration>)>,
    /// The round-trip time within which the sender reaches a quorum, or `None` if it reaches none. A sender
    /// that needs links that pass only small messages reports its response timeout, so it ranks as slow.
    pub quorum: Option<Duration>,
    /// The number of voters that have a fast link both to the sender and to a quorum. More is better.
    pub reach: usize,
}

impl Pulse {
    /// Returns the last log position as (term, index), which orders logs as voters compare them.
    pub fn log(&self) -> Option<(u64, u64)> {
        self.last_log.map(|id| (id.term, id.index))
    }

    /// Returns true if the term, role, `may_lead` or links differ from `earlier`. Such news is sent at once.
    pub fn is_news(&self, earlier: &Self) -> bool {
        let link = |(id, trip): &(u64, Option<Duration>)| (*id, *trip == Some(NARROW));
        (self.term, self.role, self.may_lead) != (earlier.term, earlier.role, earlier.may_lead)
            || !self.hears.iter().map(link).eq(earlier.hears.iter().map(link))
    }
}
