//! One entry for the heartbeats that all drones of this controller send within a moment.

use super::Proposer;
use holdfast_api::LeaseConfig;
use holdfast_core::command::{Command, HeartbeatItem};
use holdfast_core::limits::HEARTBEATS_PER_ENTRY_MAX;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Heartbeats that wait for an entry. One that finds the queue full is dropped, since a newer one follows.
const QUEUE_MAX: usize = 8192;
/// How long the first heartbeat of a session waits for others. Its drone may get no backends until it is recorded.
const FIRST_WAIT: Duration = Duration::from_millis(20);
/// Later ones wait for this part of the lease's `renew`. The first lease of a new backend is shorter by that wait.
const WAITS_PER_RENEW: u64 = 100;
/// But no longer than this, however long the lease is: a drone keeps its name only while its heartbeats are recorded.
const WAIT_MAX: Duration = Duration::from_millis(300);
/// How long an entry may look for a leader. After that the drones' next heartbeats are on their way.
const DEADLINE: Duration = Duration::from_secs(2);

/// Proposes the heartbeats of drone sessions.
pub struct HeartbeatBatcher(mpsc::Sender<(HeartbeatItem, Instant)>);

impl HeartbeatBatcher {
    /// Starts the task that makes the entries. It ends when `stopping` is cancelled.
    pub fn start(proposer: Proposer, tasks: &TaskTracker, stopping: CancellationToken) -> Self {
        let (sender, items) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(stopping.run_until_cancelled_owned(run(proposer, items)));
        Self(sender)
    }

    /// Has a heartbeat recorded with the next entry. `is_first`: of its session.
    pub fn record(&self, heartbeat: HeartbeatItem, is_first: bool, lease: &LeaseConfig) {
        if self.0.try_send((heartbeat, Instant::now() + wait_max(is_first, lease))).is_err() {
            tracing::warn!("a heartbeat was dropped: too many wait to be recorded");
        }
    }
}

/// How long a heartbeat may wait for others to share its entry.
fn wait_max(is_first: bool, lease: &LeaseConfig) -> Duration {
    let later = Duration::from_millis(lease.renew_ms / WAITS_PER_RENEW).clamp(FIRST_WAIT, WAIT_MAX);
    if is_first { FIRST_WAIT } else { later }
}

/// The latest heartbeat of each session.
fn latest(mut items: Vec<HeartbeatItem>) -> Vec<HeartbeatItem> {
    items.sort_by(|a, b| {
        (a.drone_id, &a.session, b.local_time_ms).cmp(&(b.drone_id, &b.session, a.local_time_ms))
    });
    items.dedup_by(|a, b| a.drone_id == b.drone_id && a.session == b.session);
    items
}

async fn run(proposer: Proposer, mut items: mpsc::Receiver<(HeartbeatItem, Instant)>) {
    // They end within `DEADLINE`, or with this task.
    let mut in_flight = tokio::task::JoinSet::new();
    while let Some((first, mut due)) = items.recv().await {
        let mut batch = vec![first];
        while batch.len() < HEARTBEATS_PER_ENTRY_MAX
            && let Ok(Some((next, until))) = tokio::time::timeout_at(due, items.recv()).await
        {
            batch.push(next);
            due = due.min(until);
        }
        while in_flight.try_join_next().is_some() {}
        let proposer = proposer.clone();
        in_flight.spawn(async move {
            if let Err(error) = proposer.propose(Command::Heartbeats(latest(batch)), None, DEADLINE).await {
                tracing::debug!(%error, "heartbeats were not recorded");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_heartbeat_of_each_session_is_kept() {
        let item = |drone_id, session: &str, local_time_ms| HeartbeatItem {
            drone_id,
            session: session.into(),
            local_time_ms,
            clock_error_ppm: None,
        };
        let kept =
            latest(vec![item(1, "a", 5), item(2, "b", 1), item(1, "a", 7), item(1, "c", 2), item(1, "a", 6)]);
        assert_eq!(kept, vec![item(1, "a", 7), item(1, "c", 2), item(2, "b", 1)]);
    }

    #[test]
    fn only_later_heartbeats_of_long_leases_wait_long() {
        let wait_ms = |is_first, renew_ms| {
            wait_max(is_first, &LeaseConfig { renew_ms, ..LeaseConfig::default() }).as_millis()
        };
        assert_eq!([500, 10_000, 30_000, 3_600_000].map(|ms| wait_ms(false, ms)), [20, 100, 300, 300]);
        assert_eq!(wait_ms(true, 30_000), 20);
    }
}
