//! Proof that this member still led after a read began: a quorum has accepted appends that were sent later.
//!
//! openraft's ReadIndex does not prove that here, because it also counts the responses that [`super::known_prefix`] gives in place
//! of a follower. Only real responses are recorded here.

use crate::raft::types::LogId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// A moment of a leadership. A later one is greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub term: u64,
    /// From `Confirmations::next_number`.
    pub number: u64,
}

/// The newest append that each member has accepted as one of its leader.
#[derive(Debug, Default)]
pub struct Confirmations {
    numbers: AtomicU64,
    accepted: Mutex<BTreeMap<u64, Moment>>,
    changed: Notify,
    /// The last term in which each member has voted for this one, and where its log ended then.
    votes: Mutex<BTreeMap<u64, (u64, Option<LogId>)>>,
}

impl Confirmations {
    /// A number above all earlier ones. Take it before sending an append or requesting a read index.
    pub fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::SeqCst)
    }

    /// Records that `member` knew no higher vote on getting the append `sent`. Its log need not have matched.
    pub fn record(&self, member: u64, sent: Moment) {
        self.accepted.lock().entry(member).and_modify(|newest| *newest = sent.max(*newest)).or_insert(sent);
        self.changed.notify_waiters();
    }

    /// Whether `member` has accepted any append of `term`. openraft also counts those that [`super::known_prefix`] answers.
    pub fn has_accepted(&self, member: u64, term: u64) -> bool {
        self.accepted.lock().get(&member).is_some_and(|sent| sent.term == term)
    }

    /// `member` has granted its vote in `term`.
    pub fn record_vote(&self, member: u64, term: u64, last_log_id: Option<LogId>) {
        self.votes.lock().insert(member, (term, last_log_id));
    }

    /// The end of that member's log when it granted its vote in `term`.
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

    /// Waits until a majority of each set has accepted an append of the same term that was sent after `since`. The caller knows
    /// that `me` led after `since`, and bounds the wait.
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
