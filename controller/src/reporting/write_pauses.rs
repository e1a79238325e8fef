//! Tracks when a write last succeeded at this controller, and the pauses of writes since it started.
//!
//! Even an idle leader writes each second, so silence means that writes fail. A controller that was merely
//! cut off lists no pause: the entries that it receives later show that the cluster kept writing.

use holdfast_api::http::WritePause;
use holdfast_api::time::WallTime;
use holdfast_raft_store::{AppliedTo, PAUSE_MS_MIN, Store};
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::Outage;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

pub const KEPT_MAX: usize = 50;
const POLL_EVERY: Duration = Duration::from_millis(250);
/// After this long without a write, propose a no-op entry to test whether writes work. An idle leader of
/// release 0.7 may write nothing by itself.
const PROBE_AFTER: Duration = Duration::from_millis(1_500);
const PROBE_DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub struct SeenWrites(Arc<Mutex<WriteHistory>>);

#[derive(Debug)]
struct WriteHistory {
    /// When the last write was seen, or the controller started.
    written_at: Instant,
    /// The log position at the last write. `None` until the replica has caught up after its start.
    applied: Option<AppliedTo>,
    /// The pauses, oldest first, each with the cluster times of the writes around it.
    pauses: VecDeque<(RangeInclusive<u64>, WritePause)>,
}

impl WriteHistory {
    /// Records the log position of a replica that has caught up.
    fn notice(&mut self, applied: AppliedTo, now: Instant, wall: WallTime) {
        if let Some(before) = self.applied {
            // Ignore an election's entries, which do not advance cluster time and are not writes.
            if applied.cluster_time_ms == before.cluster_time_ms {
                return;
            }
            // The pause is the elapsed real time minus the time in which the cluster served. Cluster time
            // measures the serving time, since it stops while there is no leader. If writes pause under one
            // leader, however, cluster time jumps over the pause, so subtract those jumps (`gaps_ms`).
            let advanced_ms = applied.cluster_time_ms.saturating_sub(before.cluster_time_ms);
            let served_ms = advanced_ms.saturating_sub(applied.gaps_ms.saturating_sub(before.gaps_ms));
            let elapsed_ms = u64::try_from((now - self.written_at).as_millis()).unwrap_or(u64::MAX);
            let length_ms = elapsed_ms.saturating_sub(served_ms);
            if length_ms >= PAUSE_MS_MIN {
                let pause = WritePause { ended_at: wall.wall_ms(), length_ms };
                self.pauses.push_back((before.cluster_time_ms..=applied.cluster_time_ms, pause));
            }
            if self.pauses.len() > KEPT_MAX {
                self.pauses.pop_front();
            }
        }
        self.applied = Some(applied);
        self.written_at = now;
    }
}

impl SeenWrites {
    pub fn new() -> Self {
        let history = WriteHistory { written_at: Instant::now(), applied: None, pauses: VecDeque::new() };
        Self(Arc::new(Mutex::new(history)))
    }

    pub async fn watch(self, store: Store) {
        let notice = || self.0.lock().notice(store.applied(), Instant::now(), WallTime::now());
        let mut polls = tokio::time::interval(POLL_EVERY);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            polls.tick().await;
            let may_lag = self.0.lock().applied.is_none();
            // Confirm the quorum with a read before proposing a no-op entry. A leader without a quorum would
            // still append that entry, and its timestamp would later make the outage look like uptime.
            if (may_lag || self.silence() >= PROBE_AFTER) && store.linearizable(PROBE_DEADLINE).await.is_err()
            {
                continue;
            }
            notice();
            let tick = Proposal { command: Command::Tick, idempotency: None };
            if self.silence() >= PROBE_AFTER
                && let Ok(answer) = store.propose(tick, PROBE_DEADLINE).await
                && store.wait_applied(answer.index, PROBE_DEADLINE).await.is_ok()
            {
                notice();
            }
        }
    }

    pub fn silence(&self) -> Duration {
        self.0.lock().written_at.elapsed()
    }

    /// Returns the pauses seen here plus the `recorded` outages that this controller missed, newest first.
    pub fn pauses(&self, recorded: &[Outage]) -> Vec<WritePause> {
        let seen = &self.0.lock().pauses;
        // A recorded outage is new unless it matches a pause seen here, by cluster time or by wall clock.
        // Cluster time alone is not enough: the leader may record the outage's end after writes resume.
        let is_new = |outage: &&Outage| {
            !seen.iter().any(|(times, WritePause { ended_at, length_ms })| {
                let overlaps = outage.from_wall_ms < *ended_at
                    && ended_at.saturating_sub(*length_ms) < outage.to_wall_ms;
                overlaps || times.contains(&outage.ended_at_ms)
            })
        };
        let unseen = recorded.iter().filter(is_new).map(|outage| WritePause {
            ended_at: outage.to_wall_ms,
            length_ms: outage.to_wall_ms.saturating_sub(outage.from_wall_ms),
        });
        let mut all: Vec<WritePause> = seen.iter().map(|(_, pause)| *pause).chain(unseen).collect();
        all.sort_by_key(|pause| std::cmp::Reverse(pause.ended_at));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The history after polls at these seconds, each of which found this cluster time and sum of gaps in seconds.
    fn seen(polls: impl IntoIterator<Item = (u64, u64, u64)>) -> SeenWrites {
        let seen = SeenWrites::new();
        let start = Instant::now();
        for (at, time, gaps) in polls {
            let applied = AppliedTo { index: at, cluster_time_ms: time * 1_000, gaps_ms: gaps * 1_000 };
            seen.0.lock().notice(applied, start + Duration::from_secs(at), WallTime::from_ms(at * 1_000));
        }
        seen
    }

    fn pause(ended_at_s: u64, length_s: u64) -> WritePause {
        WritePause { ended_at: ended_at_s * 1_000, length_ms: length_s * 1_000 }
    }

    #[test]
    fn a_pause_is_listed_under_the_same_leader_and_across_elections() {
        let same_leader = [(0, 100, 0), (1, 101, 0), (16, 116, 15), (17, 117, 15)];
        let elections = [(25, 117, 15), (38, 118, 15)];
        assert_eq!(
            seen(same_leader.into_iter().chain(elections)).pauses(&[]),
            [pause(38, 20), pause(16, 15)]
        );
    }

    #[test]
    fn a_controller_that_starts_or_was_cut_off_lists_no_pause() {
        assert_eq!(seen([(60, 100, 40), (61, 101, 40), (91, 131, 40)]).pauses(&[]), []);
    }

    #[test]
    fn a_recorded_outage_is_listed_once() {
        let earlier = Outage { from_wall_ms: 10_000, to_wall_ms: 40_000, ended_at_ms: 90_000 };
        let same = Outage { from_wall_ms: 51_000, to_wall_ms: 69_000, ended_at_ms: 119_000 };
        let seen = seen([(50, 100, 0), (70, 120, 20)]);
        for same in [same, Outage { ended_at_ms: 120_500, ..same }] {
            assert_eq!(seen.pauses(&[earlier, same]), [pause(70, 20), pause(40, 30)]);
        }
    }

    #[test]
    fn the_list_is_bounded() {
        let pauses = seen((0..100).map(|count| (count * 10, count, 0))).pauses(&[]);
        assert_eq!((pauses.len(), pauses[0]), (KEPT_MAX, pause(990, 9)));
    }
}
