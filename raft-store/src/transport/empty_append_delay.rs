//! Delays appends that carry only a commit index, so that the next entry can carry it instead.
//!
//! openraft sends an empty append whenever the commit index moves and no entry is pending, which doubles the
//! messages for a lone entry. Such an append is held for [`EMPTY_APPEND_DELAY`], and dropped if an entry
//! follows in that time. The response to that entry supersedes its response. If a caller on the follower
//! waits for the commit index, the append is sent at once ([`CommitWaiters`]).
//!
//! Entries, openraft's searches for a matching log, and a connection's first message are never delayed.

use crate::raft::types::{LogId, TypeConfig};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Longest delay of an append that has only a newer commit index. The timer rounds it up to milliseconds.
pub const EMPTY_APPEND_DELAY: Duration = Duration::from_millis(1);

type Request = AppendEntriesRequest<TypeConfig>;

/// For each peer, the signal that a caller there waits for the commit index.
#[derive(Default)]
pub struct CommitWaiters(Mutex<BTreeMap<u64, Arc<Notify>>>);

impl CommitWaiters {
    /// Returns the signal that flushes the delayed append to member `id`. Call it only for actual members,
    /// because entries are never removed.
    pub fn of(&self, id: u64) -> Arc<Notify> {
        self.0.lock().entry(id).or_default().clone()
    }
}

#[derive(Default)]
pub struct EmptyAppendDelay {
    /// The last entry and the commit index that were sent to the follower.
    sent: Option<(Option<LogId>, Option<LogId>)>,
    held: Option<Request>,
}

impl EmptyAppendDelay {
    /// Takes the next request, and returns the requests to send now, in order.
    pub fn offer(&mut self, request: Request) -> impl Iterator<Item = Request> + use<> {
        // Drop the delayed append if `request` supersedes it: same previous entry, and no older commit index.
        let before = self.held.take().filter(|held| {
            request.prev_log_id != held.prev_log_id || request.leader_commit < held.leader_commit
        });
        if let Some(before) = &before {
            self.note(before);
        }
        let only_commits = self.sent.is_some_and(|(last, commit)| {
            request.entries.is_empty() && request.prev_log_id == last && request.leader_commit > commit
        });
        let now = if only_commits {
            self.held = Some(request);
            None
        } else {
            self.note(&request);
            Some(request)
        };
        before.into_iter().chain(now)
    }

    pub fn offer_all(&mut self, requests: impl IntoIterator<Item = Request>) -> Vec<Request> {
        requests.into_iter().flat_map(|request| self.offer(request)).collect()
    }

    pub fn release(&mut self) -> Option<Request> {
        self.held.take().inspect(|held| self.note(held))
    }

    pub fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    fn note(&mut self, sent: &Request) {
        self.sent = Some((sent.last_log_id(), sent.leader_commit));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::raft::types::{CommittedLeader, LeaderId, LogEntry, Payload, Vote};

    fn id(index: u64) -> Option<LogId> {
        Some(LogId { leader_id: CommittedLeader::new(2), index })
    }

    /// An append of the entries in `(prev, last]`.
    pub(crate) fn append(prev: u64, last: u64, commit: u64) -> Request {
        Request {
            vote: Vote { leader_id: LeaderId { term: 2, voted_for: 1 }, committed: true },
            prev_log_id: id(prev),
            leader_commit: id(commit),
            entries: (prev + 1..=last)
                .filter_map(id)
                .map(|log_id| LogEntry { log_id, payload: Payload::Blank })
                .collect(),
        }
    }

    /// What is sent, as `(prev, number of entries, commit)`.
    fn sent(requests: impl IntoIterator<Item = Request>) -> Vec<(u64, usize, u64)> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        requests
            .into_iter()
            .map(|r| (index(r.prev_log_id), r.entries.len(), index(r.leader_commit)))
            .collect()
    }

    #[test]
    fn a_commit_index_waits_and_goes_with_the_next_entry() {
        let mut hold = EmptyAppendDelay::default();
        assert_eq!(sent(hold.offer(append(4, 5, 4))), [(4, 1, 4)]);
        assert_eq!(sent(hold.offer(append(5, 5, 5))), []);
        assert!(hold.is_holding());
        assert_eq!(sent(hold.offer(append(5, 7, 5))), [(5, 2, 5)]);
        assert!(!hold.is_holding());
    }

    #[test]
    fn of_several_the_newest_waits() {
        let mut hold = EmptyAppendDelay::default();
        assert_eq!(sent(hold.offer(append(4, 7, 4))), [(4, 3, 4)]);
        assert_eq!(sent(hold.offer(append(7, 7, 5))), []);
        assert_eq!(sent(hold.offer(append(7, 7, 7))), []);
        assert_eq!(sent(hold.release()), [(7, 0, 7)]);
        assert_eq!(sent(hold.release()), []);
    }

    #[test]
    fn the_first_message_and_a_probe_never_wait() {
        let mut hold = EmptyAppendDelay::default();
        assert_eq!(sent(hold.offer(append(5, 5, 5))), [(5, 0, 5)]);
        // Nothing new at all: it is sent for its answer.
        assert_eq!(sent(hold.offer(append(5, 5, 5))), [(5, 0, 5)]);
        // Not where the follower was last told to be.
        assert_eq!(sent(hold.offer(append(3, 3, 6))), [(3, 0, 6)]);
    }

    #[test]
    fn what_the_next_one_does_not_say_is_sent_before_it() {
        let mut hold = EmptyAppendDelay::default();
        assert_eq!(sent(hold.offer(append(4, 5, 4))), [(4, 1, 4)]);
        assert_eq!(sent(hold.offer(append(5, 5, 5))), []);
        assert_eq!(sent(hold.offer(append(3, 5, 5))), [(5, 0, 5), (3, 2, 5)]);
        assert_eq!(sent(hold.offer(append(5, 5, 7))), []);
        assert_eq!(sent(hold.offer(append(5, 6, 6))), [(5, 0, 7), (5, 1, 6)]);
        // What was sent late counts as well: this tells the follower nothing new.
        assert_eq!(sent(hold.offer(append(6, 6, 6))), [(6, 0, 6)]);
    }
}
