//! Proves that this member still led after a read began, because a quorum accepted appends sent later.
//!
//! openraft's ReadIndex is not enough, because it also counts the responses that [`super::known_prefix`]
//! synthesizes for a follower. This module records only real responses.

use crate::raft::types::LogId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// A term and a sequence number, which order a leader's appends and reads in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub term: u64,
    pub number: u64,
}

/// Tracks the newest append that each member has accepted from this leader.
#[derive(Debug, Default)]
pub struct Confirmations {
    numbers: AtomicU64,
    accepted: Mutex<BTreeMap<u64, Moment>>,
    changed: Notify,
    /// For each member: the last term in which it voted for this replica, and its last log id at that time.
    votes: Mutex<BTreeMap<u64, (u64, Option<LogId>)>>,
}

impl Confirmations {
    /// Returns the next sequence number. Take it before sending an append or requesting a read index.
    pub fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::SeqCst)
    }

    /// Records that `member` accepted this node as leader in the append `sent`, even if their logs differed.
    pub fn record(&self, member: u64, sent: Moment) {
        self.accepted.lock().entry(member).and_modify(|newest| *newest = sent.max(*newest)).or_insert(sent);
        self.changed.notify_waiters();
    }

    /// Returns whether `member` has accepted an append of `term`. Only its real responses count, not those
    /// that `known_prefix` synthesizes on the leader.
    pub fn has_accepted(&self, member: u64, term: u64) -> bool {
        self.accepted.lock().get(&member).is_some_and(|sent| sent.term == term)
    }

    pub fn record_vote(&self, member: u64, term: u64, last_log_id: Option<LogId>) {
        self.votes.lock().insert(member, (term, last_log_id));
    }

    /// Returns the last log id that `member` had when it granted its vote in `term`.
    pub fn log_of_voter(&self, member: u64, term: u64) -> Option<LogId> {
        self.votes.lock().get(&member).filter(|(voted_in, _)| *voted_in == term).and_then(|(_, end)| *end)
    }

    fn has_quorum(&self, me: u64, since: Moment, voter_sets: &[BTreeSet<u64>]) -> bool {
        let accepted = self.accepted.lock();
        let confirms = |voter: &&u64| {
            **voter == me || accepted.get(voter).is_some_and(|sent| sent.term == since.term && *sent > since)
        };
        voter_sets.iter().all(|voters| 2 * voters.iter().filter(confirms).count() > voters.len())
    }

    /// Waits until a majority of each voter set has accepted an append sent after `since`, in the same term.
    /// `me` counts as accepting, so the caller must know that it led after `since`. There is no timeout: the
    /// caller must add one.
    pub async fn quorum(&self, me: u64, since: Moment, voter_sets: &[BTreeSet<u64>]) {
        loop {
            let changed = self.changed.notified();
            if self.has_quorum(me, since, voter_sets) {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn only_later_appends_of_the_same_term_to_a_majority_of_each_set_confirm() {
        let confirmations = Confirmations::default();
        let now = |term| Moment { term, number: confirmations.next_number() };
        let (earlier, read) = (now(7), now(7));
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let mut quorum = Box::pin(confirmations.quorum(1, read, &joint));
        for (member, sent) in [(2, now(7)), (2, earlier), (3, earlier), (3, now(8)), (4, now(7)), (6, now(7))]
        {
            confirmations.record(member, sent);
            assert!((&mut quorum).now_or_never().is_none(), "after {sent:?} to {member}");
        }
        confirmations.record(5, now(7));
        assert!(quorum.now_or_never().is_some());
        assert!(confirmations.has_quorum(1, now(7), &[BTreeSet::from([1])]));
    }
}
