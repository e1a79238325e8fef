//! Batches drones' heartbeats into one entry, and the keep-alives of proxies and connects into another.
//!
//! Neither gets a response. A lost heartbeat is replaced by the next. Keep-alives are retried until applied,
//! since the next may be 7 s away. A late one only delays an idle timeout.

use super::collector::Collector;
use super::{DEADLINE, Proposals, Proposer};
use holdfast_api::LeaseConfig;
use holdfast_state::drones::HeartbeatItem;
use holdfast_state::log::Command;
use std::time::Duration;
use tokio::sync::oneshot;

const KEEP_ALIVE_WAIT: Duration = Duration::from_secs(1);
/// Maximum keep-alive entries in flight, so that connects cannot flood the queue that lease renewals use.
pub(super) const KEEP_ALIVE_ENTRIES_MAX: usize = 1;
/// How long a session's first heartbeat waits to be batched. Short, since placement needs it.
const FIRST_WAIT: Duration = Duration::from_millis(20);
/// A heartbeat, except a session's first, waits up to `renew_ms / WAITS_PER_RENEW` to be batched. A longer
/// wait would shorten a new backend's first lease, which counts from its drone's last recorded heartbeat.
const WAITS_PER_RENEW: u64 = 100;
/// Caps a heartbeat's batching delay. If a drone seems silent, another drone may register under its name.
const WAIT_MAX: Duration = Duration::from_millis(300);

/// The id of a backend in use, and an optional sender that is dropped once the use is recorded.
pub(super) type KeepAlive = (String, Option<oneshot::Sender<()>>);

impl Proposals {
    /// Queues a heartbeat. If the queue is full, drops it, since a newer one follows.
    pub fn heartbeat(&self, heartbeat: HeartbeatItem, is_first: bool, lease: &LeaseConfig) {
        if self.heartbeats.try_send((heartbeat, 1, wait_max(is_first, lease))).is_err() {
            tracing::warn!("dropped a heartbeat: the proposal queue is full");
        }
    }

    /// Queues a keep-alive for a backend. If the queue is full, drops it, since a newer one follows.
    pub fn keep_alive(&self, backend_id: String) {
        if self.keep_alives.try_send(((backend_id, None), 1, KEEP_ALIVE_WAIT)).is_err() {
            tracing::warn!("dropped a keep-alive: the proposal queue is full");
        }
    }

    /// Records a keep-alive without a batching delay, and waits for the result.
    pub async fn keep_alive_now(&self, backend_id: String) {
        record_now(&self.keep_alives, backend_id).await;
    }
}

async fn record_now(keep_alives: &Collector<KeepAlive>, backend_id: String) {
    let (waiter, recorded) = oneshot::channel();
    let _ = keep_alives.send(((backend_id, Some(waiter)), 1, Duration::ZERO)).await;
    let _ = recorded.await;
}

fn wait_max(is_first: bool, lease: &LeaseConfig) -> Duration {
    let later = Duration::from_millis(lease.renew_ms / WAITS_PER_RENEW).clamp(FIRST_WAIT, WAIT_MAX);
    if is_first { FIRST_WAIT } else { later }
}

fn latest(mut items: Vec<HeartbeatItem>) -> Vec<HeartbeatItem> {
    items.sort_by(|a, b| {
        (a.drone_id, &a.session, b.local_time_ms).cmp(&(b.drone_id, &b.session, a.local_time_ms))
    });
    items.dedup_by(|a, b| a.drone_id == b.drone_id && a.session == b.session);
    items
}

pub(super) async fn propose_keep_alives(proposer: Proposer, all: Vec<KeepAlive>) {
    let (mut in_use, _waiters): (Vec<_>, Vec<_>) = all.into_iter().unzip();
    in_use.sort_unstable();
    in_use.dedup();
    if let Err(error) = proposer.propose_until_known(&Command::KeepAlives(in_use)).await {
        tracing::warn!(%error, "keep-alives were not recorded");
    }
}

pub(super) async fn propose_heartbeats(proposer: Proposer, all: Vec<HeartbeatItem>) {
    if let Err(error) = proposer.propose(Command::Heartbeats(latest(all)), None, DEADLINE).await {
        tracing::debug!(%error, "heartbeats were not recorded");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proposals::collector;
    use holdfast_types::DroneId;
    use tokio_util::{sync::CancellationToken, task::TaskTracker};

    #[tokio::test]
    async fn the_first_connect_has_its_own_entry_and_those_behind_it_share_the_next() {
        let (proposed, mut entries) = tokio::sync::mpsc::unbounded_channel();
        let propose = move |all: Vec<KeepAlive>| {
            let (commit, committed) = oneshot::channel::<()>();
            proposed.send((all.len(), commit)).unwrap();
            async move {
                let _ = committed.await;
                drop(all);
            }
        };
        let (tasks, stopping) = (TaskTracker::new(), CancellationToken::new());
        let keep_alives = collector::start((&tasks, &stopping), KEEP_ALIVE_ENTRIES_MAX, propose);
        for number in 0..100 {
            let keep_alives = keep_alives.clone();
            tokio::spawn(async move { record_now(&keep_alives, format!("ba-{number}")).await });
            // The runtime has one thread, so this lets the connect and the collector run until they wait.
            for _ in 0..8 {
                tokio::task::yield_now().await;
            }
        }
        let (first, commit) = entries.recv().await.unwrap();
        assert_eq!((first, entries.len()), (1, 0));
        drop(commit);
        assert_eq!(entries.recv().await.unwrap().0, 99);
    }

    #[test]
    fn only_the_latest_heartbeat_of_each_session_is_kept() {
        let item = |drone_id, session: &str, local_time_ms| HeartbeatItem {
            drone_id,
            session: session.into(),
            local_time_ms,
            clock_error_ppm: None,
        };
        let kept = latest(vec![
            item(DroneId(1), "a", 5),
            item(DroneId(2), "b", 1),
            item(DroneId(1), "a", 7),
            item(DroneId(1), "c", 2),
            item(DroneId(1), "a", 6),
        ]);
        assert_eq!(kept, vec![item(DroneId(1), "a", 7), item(DroneId(1), "c", 2), item(DroneId(2), "b", 1)]);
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
