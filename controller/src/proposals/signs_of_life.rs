//! One entry for the heartbeats of all drones of this controller, and one for the keep-alives of all its proxies.
//!
//! Neither is answered. A lost heartbeat is replaced by the next. A proxy's next keep-alive may be 7 s away, so those are
//! proposed until they are known to be applied. Their backends count as in use at that later time: no limit ends one early.

use super::{DEADLINE, Proposer};
use holdfast_api::LeaseConfig;
use holdfast_core::command::{Command, HeartbeatItem};
use holdfast_core::limits::{HEARTBEATS_PER_ENTRY_MAX, KEEP_ALIVES_PER_ENTRY_MAX};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Items of one kind that wait for an entry. One that finds the queue full is dropped, since a newer one follows.
const QUEUE_MAX: usize = 16 * 1024;
/// How long a keep-alive waits for others.
const KEEP_ALIVE_WAIT: Duration = Duration::from_secs(1);
/// How long the first heartbeat of a session waits for others. Its drone may get no backends until it is recorded.
const FIRST_WAIT: Duration = Duration::from_millis(20);
/// Later ones wait for this part of the lease's `renew`. The first lease of a new backend is shorter by that wait.
const WAITS_PER_RENEW: u64 = 100;
/// But no longer than this, however long the lease is: a drone keeps its name only while its heartbeats are recorded.
const WAIT_MAX: Duration = Duration::from_millis(300);

/// Proposes heartbeats and keep-alives. Each is queued with the time at which its entry is due.
pub struct SignsOfLife {
    heartbeats: mpsc::Sender<(HeartbeatItem, Instant)>,
    keep_alives: mpsc::Sender<(String, Instant)>,
}

impl SignsOfLife {
    /// Starts the tasks that make the entries. They end when `stopping` is cancelled.
    pub fn start(proposer: &Proposer, tasks: &TaskTracker, stopping: &CancellationToken) -> Self {
        let ((heartbeats, beats), (keep_alives, ids)) = (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
        tasks.spawn(stopping.clone().run_until_cancelled_owned(propose_heartbeats(proposer.clone(), beats)));
        tasks.spawn(stopping.clone().run_until_cancelled_owned(propose_keep_alives(proposer.clone(), ids)));
        Self { heartbeats, keep_alives }
    }

    /// Has a heartbeat recorded with the next entry. `is_first`: of its session.
    pub fn heartbeat(&self, heartbeat: HeartbeatItem, is_first: bool, lease: &LeaseConfig) {
        if self.heartbeats.try_send((heartbeat, Instant::now() + wait_max(is_first, lease))).is_err() {
            tracing::warn!("a heartbeat was dropped: too many wait to be recorded");
        }
    }

    /// Has it recorded that a backend is in use.
    pub fn keep_alive(&self, backend_id: String) {
        if self.keep_alives.try_send((backend_id, Instant::now() + KEEP_ALIVE_WAIT)).is_err() {
            tracing::warn!("a keep-alive was dropped: too many wait to be recorded");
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

/// Collects items until one of them is due, or until they fill an entry.
async fn collect<T>(items: &mut mpsc::Receiver<(T, Instant)>, count_max: usize) -> Option<Vec<T>> {
    let (first, mut due) = items.recv().await?;
    let mut batch = vec![first];
    while batch.len() < count_max
        && let Ok(Some((next, until))) = tokio::time::timeout_at(due, items.recv()).await
    {
        batch.push(next);
        due = due.min(until);
    }
    Some(batch)
}

async fn propose_keep_alives(proposer: Proposer, mut items: mpsc::Receiver<(String, Instant)>) {
    while let Some(mut in_use) = collect(&mut items, KEEP_ALIVES_PER_ENTRY_MAX).await {
        in_use.sort_unstable();
        in_use.dedup();
        if let Err(error) = proposer.propose_until_known(&Command::KeepAlives(in_use)).await {
            tracing::warn!(%error, "keep-alives were not recorded");
        }
    }
}

async fn propose_heartbeats(proposer: Proposer, mut items: mpsc::Receiver<(HeartbeatItem, Instant)>) {
    // They end within `DEADLINE`, or with this task.
    let mut in_flight = tokio::task::JoinSet::new();
    while let Some(batch) = collect(&mut items, HEARTBEATS_PER_ENTRY_MAX).await {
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
