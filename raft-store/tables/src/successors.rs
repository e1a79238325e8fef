//! Decides which of a cluster and its restore goes on. The other is *superseded*, and neither grants nor renews keys.
//!
//! A *successor* is a cluster that a restore has made from this one. Only the old cluster judges, once and in its log, so
//! exactly one goes on whatever the clocks say. The successor goes on if the old cluster had no leader with a quorum when
//! the restore was made. Otherwise the old cluster tells the successor to yield.
//!
//! Each wall clock is checked against a monotonic one where there is one, and in doubt the old cluster goes on.
//! `tests/model/src/successors.rs` has a counterexample for each rule.

use crate::codec::OneVersion;
use crate::limits::{OUTAGES_KEPT, SUCCESSORS_KEPT};
use bincode::{Decode, Encode};

/// A shorter time without a leader is an election, in milliseconds.
pub const OUTAGE_MS_MIN: u64 = 10_000;
/// So is one of fewer election timeouts. Noticing that the leader is gone takes up to four.
const OUTAGE_TIMEOUTS_MIN: u64 = 5;
/// How long a leader can have served after the time of its last entry, in milliseconds. An idle one ticks
/// about every second, and the recorded offset of its wall clock can be off by another.
const QUIET_MS_MAX: u64 = 3_000;

impl OneVersion for SuccessorsRecord {}
impl OneVersion for RestoreOrigin {}

/// What a restored cluster says of itself to the controllers of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RestoreOrigin {
    pub cluster_id: String,
    /// The cluster of the backup.
    pub from_cluster_id: String,
    /// Where its log begins, which is normally the wall clock of the restore in microseconds.
    pub index: u64,
    /// The age of the restore by its own clocks, in milliseconds.
    pub ran_ms: u64,
}

impl RestoreOrigin {
    /// Counts the time in which the restored cluster was down, or not started yet, by its wall clock. A clock that
    /// differs from the old cluster's does no harm, since only its rate matters here.
    pub fn aged_by(self, wall_ms: u64) -> Self {
        Self { ran_ms: self.ran_ms.max(wall_ms.saturating_sub(self.index / 1000)), ..self }
    }

    /// Whether this is a successor of `cluster_id`, whose own origin is `own`. A later restore of the same
    /// ancestor is one too, since a cluster can be lost before its first backup.
    pub fn succeeds(&self, cluster_id: &str, own: Option<&Self>) -> bool {
        self.from_cluster_id == cluster_id
            || own.is_some_and(|own| own.from_cluster_id == self.from_cluster_id && own.index < self.index)
    }
}

/// What a leader knows of the beginning of its term.
#[derive(Debug, Clone, Copy)]
pub struct TermStart {
    /// The cluster time.
    pub at_ms: u64,
    /// This leader's wall clock.
    pub wall_ms: u64,
    /// The previous leader's wall clock at that cluster time, which stands still without a leader.
    pub previous_wall_ms: u64,
    /// For how long this controller had heard of no leader, apart from delayed messages. `None` if it had heard of none since its start.
    pub leaderless_ms: Option<u64>,
}

impl TermStart {
    /// The outage that this term has ended, unless there was only an election.
    pub fn outage(&self, election_timeout_ms: u64) -> Option<Outage> {
        let by_wall_ms = self.wall_ms.saturating_sub(self.previous_wall_ms);
        let length_ms = self.leaderless_ms.map_or(by_wall_ms, |ms| ms.min(by_wall_ms));
        Outage::ending(self.at_ms, self.wall_ms, length_ms.saturating_sub(QUIET_MS_MAX), election_timeout_ms)
    }
}

/// The time between two checks at which the same leader had a quorum. It checks at least once in each
/// election timeout, unless it is paused.
#[derive(Debug, Clone, Copy)]
pub struct QuorumGap {
    /// The cluster time of the later check.
    pub at_ms: u64,
    /// The leader's wall clock then.
    pub wall_ms: u64,
    /// Measured by its monotonic clock.
    pub length_ms: u64,
}

impl QuorumGap {
    /// The outage in this gap. There may have been a quorum for an election timeout at each end.
    pub fn outage(&self, election_timeout_ms: u64) -> Option<Outage> {
        Outage::ending(
            self.at_ms.saturating_sub(election_timeout_ms),
            self.wall_ms.saturating_sub(election_timeout_ms),
            self.length_ms.saturating_sub(election_timeout_ms.saturating_mul(2)),
            election_timeout_ms,
        )
    }
}

/// A time in which the cluster certainly had no leader with a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Outage {
    pub from_wall_ms: u64,
    pub to_wall_ms: u64,
    pub ended_at_ms: u64,
}

impl Outage {
    /// `None` if it is as short as an election.
    fn ending(at_ms: u64, wall_ms: u64, length_ms: u64, election_timeout_ms: u64) -> Option<Self> {
        let length_ms_min = election_timeout_ms.saturating_mul(OUTAGE_TIMEOUTS_MIN).max(OUTAGE_MS_MIN);
        (length_ms >= length_ms_min).then_some(Self {
            from_wall_ms: wall_ms.saturating_sub(length_ms),
            to_wall_ms: wall_ms,
            ended_at_ms: at_ms,
        })
    }

    /// Whether the restore was made in this outage. `now_ms` and `wall_ms` are the leader's two clocks.
    fn covers(&self, restore: &RestoreOrigin, now_ms: u64, wall_ms: u64) -> bool {
        // Unlike the index, this does not depend on the wall clock of the machine that has restored.
        let made_by_ms = wall_ms.saturating_sub(restore.ran_ms);
        // The leader's wall clock may have been set back since the outage.
        let ended_by_ms = wall_ms.saturating_sub(now_ms.saturating_sub(self.ended_at_ms));
        self.from_wall_ms < made_by_ms.min(restore.index / 1000)
            && made_by_ms < ended_by_ms.min(self.to_wall_ms)
    }
}

/// `meta/successors`. A restored cluster begins without it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct SuccessorsRecord {
    /// Oldest first; at most [`OUTAGES_KEPT`].
    pub outages: Vec<Outage>,
    /// Ids of the successors that were judged, oldest first; at most [`SUCCESSORS_KEPT`].
    pub judged: Vec<String>,
    /// The id of the cluster that goes on in place of this one. While it is set, no key is acquired or renewed.
    pub superseded_by: Option<String>,
}

impl SuccessorsRecord {
    /// Whether neither this outage nor a later one is recorded.
    pub fn lacks(&self, outage: &Outage) -> bool {
        self.outages.last().is_none_or(|last| last.ended_at_ms < outage.ended_at_ms)
    }

    /// Records an outage, unless it or a later one is recorded.
    pub fn note(&mut self, outage: Outage) {
        if self.lacks(&outage) {
            push_bounded(&mut self.outages, outage, OUTAGES_KEPT);
        }
    }

    /// Judges a successor only once, so that neither a later outage nor an operator's resumption is followed
    /// by a stop for the same restore.
    pub fn judge(&mut self, successor: &RestoreOrigin, now_ms: u64, wall_ms: u64) {
        if self.judged.contains(&successor.cluster_id) {
            return;
        }
        push_bounded(&mut self.judged, successor.cluster_id.clone(), SUCCESSORS_KEPT);
        if self.outages.iter().any(|outage| outage.covers(successor, now_ms, wall_ms)) {
            self.superseded_by = Some(successor.cluster_id.clone());
        }
    }

    /// The successors that must yield. A superseded cluster stops none, or no cluster might be left.
    pub fn outlasted(&self) -> &[String] {
        if self.superseded_by.is_none() { &self.judged } else { &[] }
    }

    /// Stops this restored cluster, unless it is stopped already.
    pub fn yield_to(&mut self, cluster_id: &str) {
        self.superseded_by.get_or_insert_with(|| cluster_id.to_owned());
    }
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, len_max: usize) {
    if list.len() >= len_max {
        list.remove(0);
    }
    list.push(item);
}
