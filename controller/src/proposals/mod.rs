//! Proposals to the leader.
//!
//! ```text
//!   requests ─────────────────────────────────▶ Proposer ──▶ Store::propose
//!   drone sessions ────────────▶ Batcher ─────────▲ ▲
//!   drone and proxy sessions ──▶ signs_of_life ─────┘    one entry for what many sessions ask for
//! ```

pub mod batcher;
pub mod collector;
mod signs_of_life;

use crate::reporting::metrics::{Metrics, command_kind};
use batcher::Batcher;
use collector::{Collector, Tasks};
use holdfast_raft_store::{Answer, ProposeError, Store};
use holdfast_state::drones::HeartbeatItem;
use holdfast_state::entry::Idempotency;
use holdfast_state::log::{Command, Proposal};
use parking_lot::Mutex;
use signs_of_life::{KEEP_ALIVE_ENTRIES_MAX, KeepAlive, propose_heartbeats, propose_keep_alives};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout of each attempt of a retried proposal.
const DEADLINE: Duration = Duration::from_secs(2);
/// Pause before retrying a proposal that failed at once. There is no event to wait for.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub struct Proposals {
    pub proposer: Proposer,
    pub batcher: Batcher,
    heartbeats: Collector<HeartbeatItem>,
    keep_alives: Collector<KeepAlive>,
}

impl Proposals {
    /// Starts the collectors. Heartbeat entries in flight need no limit, as each ends within [`DEADLINE`].
    pub fn start(store: Store, metrics: Metrics, tasks: Tasks<'_>) -> Self {
        let proposer = Proposer { store, metrics, contact: Arc::default() };
        let (one, other) = (proposer.clone(), proposer.clone());
        Self {
            batcher: Batcher::start(&proposer, tasks),
            heartbeats: collector::start(tasks, usize::MAX, move |all| propose_heartbeats(one.clone(), all)),
            keep_alives: collector::start(tasks, KEEP_ALIVE_ENTRIES_MAX, move |all| {
                propose_keep_alives(other.clone(), all)
            }),
            proposer,
        }
    }
}

/// Proposes commands, and tracks from their results whether the leader is reachable.
#[derive(Clone)]
pub struct Proposer {
    store: Store,
    metrics: Metrics,
    contact: Arc<Mutex<LeaderContact>>,
}

impl Proposer {
    fn leads(&self) -> bool {
        self.store.leader().borrow().as_ref().is_some_and(|leader| leader.id == self.store.id())
    }

    pub async fn propose(
        &self,
        command: Command,
        idempotency: Option<Idempotency>,
        deadline: Duration,
    ) -> Result<Answer, ProposeError> {
        let (kind, began) = (command_kind(&command), Instant::now());
        let answer = self.store.propose(Proposal { command, idempotency }, deadline).await;
        match &answer {
            Ok(answer) => {
                self.metrics.committed(kind, began.elapsed());
                self.contact.lock().answered(answer.index, Instant::now());
            }
            Err(ProposeError::OutcomeUnknown(_)) if self.leads() => {
                let applied = self.store.local().applied;
                self.contact.lock().failed_as_leader(applied, Instant::now());
            }
            Err(ProposeError::NoLeader | ProposeError::OutcomeUnknown(_) | ProposeError::Unfit(_)) => {
                self.contact.lock().failed(Instant::now());
            }
            Err(ProposeError::TooLarge(..) | ProposeError::Overloaded | ProposeError::Stopped(_)) => {}
        }
        answer
    }

    pub async fn propose_until_known(&self, command: &Command) -> Result<Answer, ProposeError> {
        retry_until_known(|| self.propose(command.clone(), None, DEADLINE)).await
    }

    /// Returns how long this replica has lagged behind an entry that the leader reported as applied.
    pub fn behind_for(&self) -> Duration {
        self.contact.lock().behind_for(self.store.local().applied, Instant::now())
    }

    /// Returns how long proposals have been failing without a leader, from the first failure to the last.
    pub fn failing_for(&self) -> Duration {
        self.contact.lock().failing.map_or(Duration::ZERO, |(first, last)| last.duration_since(first))
    }
}

/// Retries an idempotent proposal until its outcome is known. Fails if it can never be proposed.
async fn retry_until_known<T, F: Future<Output = Result<T, ProposeError>>>(
    propose: impl Fn() -> F,
) -> F::Output {
    loop {
        match propose().await {
            known @ (Ok(_) | Err(ProposeError::TooLarge(..) | ProposeError::Stopped(_))) => return known,
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Tracks from proposals' results whether the leader is reachable and whether this replica lags.
#[derive(Debug, Default)]
struct LeaderContact {
    /// The first and the last failure since a proposal succeeded.
    failing: Option<(Instant, Instant)>,
    /// The applied index when a proposal last failed while this replica was the leader.
    applied_as_leader: u64,
    /// The highest log index that the leader has reported for any proposal.
    newest: u64,
    /// The log index of an answered proposal that this replica may not have applied, and when it was noted.
    missing: Option<(u64, Instant)>,
}

impl LeaderContact {
    fn failed(&mut self, now: Instant) {
        let first = self.failing.map_or(now, |(first, _)| first);
        self.failing = Some((first, now));
    }

    /// Records a proposal that failed while this replica leads. If entries were applied since the last
    /// failure, the leader is only slow. `failing` is then reset, so that drones are not told to reconnect,
    /// which adds load.
    fn failed_as_leader(&mut self, applied: u64, now: Instant) {
        if std::mem::replace(&mut self.applied_as_leader, applied) < applied {
            self.failing = None;
        }
        self.failed(now);
    }

    fn answered(&mut self, index: u64, now: Instant) {
        self.failing = None;
        self.newest = self.newest.max(index);
        self.missing.get_or_insert((index, now));
    }

    /// Returns how long this replica, now at index `applied`, has lacked an entry seen in a response.
    fn behind_for(&mut self, applied: u64, now: Instant) -> Duration {
        if self.missing.is_some_and(|(index, _)| index <= applied) {
            // The tracked entry is applied. Track the newest one if it is still missing, counting from `now`,
            // since the time at which the leader reported it is not stored.
            self.missing = (self.newest > applied).then_some((self.newest, now));
        }
        self.missing.map_or(Duration::ZERO, |(_, since)| now.saturating_duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_failing_only_while_it_applies_nothing() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut contact = LeaderContact::default();
        for (applied, seconds, since) in [(10, 0, 0), (11, 2, 2), (11, 4, 2), (12, 6, 6)] {
            contact.failed_as_leader(applied, at(seconds));
            assert_eq!(contact.failing, Some((at(since), at(seconds))));
        }
    }

    #[test]
    fn a_replica_is_behind_only_while_it_lacks_an_entry_that_was_named() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut contact = LeaderContact::default();
        assert_eq!(contact.behind_for(0, at(0)), Duration::ZERO);
        contact.answered(10, at(0));
        contact.answered(12, at(500));
        assert_eq!(contact.behind_for(9, at(900)), Duration::from_millis(900));
        // It makes progress, if slowly.
        assert_eq!(contact.behind_for(11, at(1_000)), Duration::ZERO);
        assert_eq!(contact.behind_for(11, at(3_500)), Duration::from_millis(2_500));
        contact.answered(11, at(3_500));
        assert_eq!(contact.behind_for(12, at(9_000)), Duration::ZERO);
        assert_eq!(contact.behind_for(12, at(99_000)), Duration::ZERO);
    }
}
