//! The leader changes that this controller has seen since it started. They are kept in memory, for operators.

use holdfast_api::http::{LeaderChange, LeaderChanges};
use holdfast_raft_store::Store;
use holdfast_types::time::whole_ms;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const KEPT_MAX: usize = 50;

#[derive(Debug, Clone)]
pub struct SeenLeaders(Arc<Mutex<LeaderHistory>>);

#[derive(Debug)]
struct LeaderHistory {
    since: Instant,
    /// While there is no known leader, the time at which the last one was heard from.
    leaderless: Option<Instant>,
    /// The changes of leader, oldest first.
    changes: VecDeque<Change>,
}

#[derive(Debug)]
struct Change {
    leader: u64,
    term: u64,
    at: Instant,
    without_leader: Duration,
}

impl LeaderHistory {
    /// Records the current `leader`. If there is none, `silent` is the time since one was last heard from.
    fn notice(&mut self, leader: Option<u64>, term: u64, silent: Duration, now: Instant) {
        let Some(leader) = leader else {
            self.leaderless.get_or_insert(now.checked_sub(silent).unwrap_or(now));
            return;
        };
        let without_leader = self.leaderless.take().map_or(Duration::ZERO, |since| now - since);
        // Ignore the same leader in the same term, as after a brief disconnect or a change of its URL.
        if self.changes.back().is_some_and(|last| (last.leader, last.term) == (leader, term)) {
            return;
        }
        self.changes.push_back(Change { leader, term, at: now, without_leader });
        if self.changes.len() > KEPT_MAX {
            self.changes.pop_front();
        }
    }
}

impl SeenLeaders {
    pub fn new() -> Self {
        let now = Instant::now();
        Self(Arc::new(Mutex::new(LeaderHistory {
            since: now,
            leaderless: Some(now),
            changes: VecDeque::new(),
        })))
    }

    pub async fn watch(self, store: Store) {
        let mut leader = store.leader();
        loop {
            let now = leader.borrow_and_update().as_ref().map(|leader| leader.id);
            self.0.lock().notice(now, store.local().term, store.leaderless_for(), Instant::now());
            if leader.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the changes of leader, newest first. The caller adds the periods in which writes paused.
    pub fn shown(&self) -> LeaderChanges {
        let now = Instant::now();
        let seen = self.0.lock();
        let shown = |change: &Change| LeaderChange {
            leader: change.leader,
            term: change.term,
            age_ms: whole_ms(now - change.at),
            without_leader_ms: whole_ms(change.without_leader),
        };
        LeaderChanges {
            observed_ms: whole_ms(now - seen.since),
            changes: seen.changes.iter().rev().map(shown).collect(),
            pauses: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_has_the_time_without_a_leader() {
        let seen = SeenLeaders::new();
        let start = seen.0.lock().since;
        let at = |ms| start + Duration::from_millis(ms);
        let silent = Duration::from_millis(250);
        for (leader, term, ms) in
            [(Some(1), 1, 100), (Some(1), 1, 200), (None, 1, 5_000), (None, 2, 5_100), (Some(2), 2, 5_700)]
        {
            seen.0.lock().notice(leader, term, silent, at(ms));
        }
        // It was out of reach, and no one else was elected.
        seen.0.lock().notice(None, 2, silent, at(6_000));
        seen.0.lock().notice(Some(2), 2, silent, at(6_100));
        let shown: Vec<_> = seen
            .shown()
            .changes
            .iter()
            .map(|change| (change.leader, change.term, change.without_leader_ms))
            .collect();
        assert_eq!(shown, [(2, 2, 950), (1, 1, 100)]);
    }

    #[test]
    fn the_list_is_bounded() {
        let seen = SeenLeaders::new();
        let start = seen.0.lock().since;
        for term in 1..=2 * KEPT_MAX as u64 {
            seen.0.lock().notice(Some(1), term, Duration::ZERO, start);
        }
        let shown = seen.shown().changes;
        assert_eq!((shown.len(), shown[0].term), (KEPT_MAX, 2 * KEPT_MAX as u64));
    }
}
