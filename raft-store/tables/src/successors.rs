//! Decides whether a cluster, or one restored from its backup, keeps serving. The loser grants and renews
//! no keys.
//!
//! A *successor* is a cluster restored from this one. Only the old cluster decides, once and in its log, so
//! exactly one keeps serving whatever the clocks say. The successor wins if the old cluster had no leader
//! with a quorum at the time of the restore. Otherwise the old cluster tells the successor to stop serving.
//!
//! Wall clocks are checked against a monotonic clock where possible, and in doubt the old cluster wins.
//! `tests/model/src/successors.rs` has a counterexample for each rule.

use crate::codec::OneVersion;
use crate::limits::{OUTAGES_KEPT, SUCCESSORS_KEPT};
use bincode::{Decode, Encode};

/// The shortest leaderless period that counts as an outage rather than an election.
pub const OUTAGE_MS_MIN: u64 = 10_000;
/// The minimum length of an outage, in election timeouts. Merely detecting a lost leader takes up to four.
const OUTAGE_TIMEOUTS_MIN: u64 = 5;
/// A margin to subtract from an outage, as the old leader may have served after its last log entry. An idle
/// leader appends about every second, and its recorded wall clock offset can be off by another second.
const QUIET_MS_MAX: u64 = 3_000;

impl OneVersion for SuccessorsRecord {}
impl OneVersion for RestoreOrigin {}

/// Describes a restored cluster to the controllers of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RestoreOrigin {
    pub cluster_id: String,
    /// The id of the cluster that the backup was made of.
    pub from_cluster_id: String,
    /// The restored log's first index. A restore normally sets it to its wall clock time in microseconds.
    pub index: u64,
    /// The time since the restore, by the restored cluster's clocks.
    pub ran_ms: u64,
}

impl RestoreOrigin {
    /// Raises `ran_ms` to the wall clock time since the restore, which includes downtime. The restore's time
    /// (`index`) and `wall_ms` are both from the restored cluster, so skew against the old one does no harm.
    pub fn aged_by(self, wall_ms: u64) -> Self {
        Self { ran_ms: self.ran_ms.max(wall_ms.saturating_sub(self.index / 1000)), ..self }
    }

    /// Returns whether this cluster replaces cluster `cluster_id`, whose own origin is `own`. It does if it
    /// was restored from that cluster, or later than that cluster from the same source. The second case
    /// covers a restored cluster that is lost before its first backup.
    pub fn succeeds(&self, cluster_id: &str, own: Option<&Self>) -> bool {
        self.from_cluster_id == cluster_id
            || own.is_some_and(|own| own.from_cluster_id == self.from_cluster_id && own.index < self.index)
    }
}

/// The clock readings at the start of a leader's term, from which it detects an outage.
#[derive(Debug, Clone, Copy)]
pub struct TermStart {
    /// The cluster time at which the term began.
    pub at_ms: u64,
    pub wall_ms: u64,
    /// The previous leader's wall clock at `at_ms`. Cluster time stands still without a leader.
    pub previous_wall_ms: u64,
    /// How long this controller had heard from no leader, ignoring delayed messages. `None` if it has heard
    /// from none since it started.
    pub leaderless_ms: Option<u64>,
}

impl TermStart {
    /// Returns the outage that ended with this term, or `None` if the gap was only an election.
    pub fn outage(&self, election_timeout_ms: u64) -> Option<Outage> {
        let by_wall_ms = self.wall_ms.saturating_sub(self.previous_wall_ms);
        let length_ms = self.leaderless_ms.map_or(by_wall_ms, |ms| ms.min(by_wall_ms));
        Outage::ending(self.at_ms, self.wall_ms, length_ms.saturating_sub(QUIET_MS_MAX), election_timeout_ms)
    }
}

/// The time between two successful quorum checks by one leader. A leader checks at least once per election
/// timeout, unless its process is paused.
#[derive(Debug, Clone, Copy)]
pub struct QuorumGap {
    /// The cluster time of the quorum check that ends the gap.
    pub at_ms: u64,
    /// The leader's wall clock at the quorum check that ends the gap.
    pub wall_ms: u64,
    /// The gap's length, by the leader's monotonic clock.
    pub length_ms: u64,
}

impl QuorumGap {
    /// Returns the outage in this gap, if any. Excludes an election timeout at each end, to be certain.
    pub fn outage(&self, election_timeout_ms: u64) -> Option<Outage> {
        Outage::ending(
            self.at_ms.saturating_sub(election_timeout_ms),
            self.wall_ms.saturating_sub(election_timeout_ms),
            self.length_ms.saturating_sub(election_timeout_ms.saturating_mul(2)),
            election_timeout_ms,
        )
    }
}

/// A period in which the cluster certainly had no leader with a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Outage {
    pub from_wall_ms: u64,
    pub to_wall_ms: u64,
    pub ended_at_ms: u64,
}

impl Outage {
    /// Builds an outage that ends at the given time, or returns `None` if it is as short as an election.
    fn ending(at_ms: u64, wall_ms: u64, length_ms: u64, election_timeout_ms: u64) -> Option<Self> {
        let length_ms_min = election_timeout_ms.saturating_mul(OUTAGE_TIMEOUTS_MIN).max(OUTAGE_MS_MIN);
        (length_ms >= length_ms_min).then_some(Self {
            from_wall_ms: wall_ms.saturating_sub(length_ms),
            to_wall_ms: wall_ms,
            ended_at_ms: at_ms,
        })
    }

    /// Returns whether the cluster that `restore` describes was restored during this outage. `now_ms` and
    /// `wall_ms` are this cluster's leader's current cluster time and wall clock.
    fn covers(&self, restore: &RestoreOrigin, now_ms: u64, wall_ms: u64) -> bool {
        // Compute when the restore happened as the local wall clock minus the time since the restore, so that
        // clock skew between the two clusters does not matter.
        let made_by_ms = wall_ms.saturating_sub(restore.ran_ms);
        // Compute the outage's end a second way, from the cluster time that has passed since. The recorded
        // end (`to_wall_ms`) is too late if the wall clock has been set back since.
        let ended_by_ms = wall_ms.saturating_sub(now_ms.saturating_sub(self.ended_at_ms));
        self.from_wall_ms < made_by_ms.min(restore.index / 1000)
            && made_by_ms < ended_by_ms.min(self.to_wall_ms)
    }
}

/// `meta/successors`: the cluster's outages, and whether a cluster that was restored from its backups has
/// replaced it. A newly restored cluster starts without this record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct SuccessorsRecord {
    /// The last [`OUTAGES_KEPT`] outages, oldest first.
    pub outages: Vec<Outage>,
    /// The ids of the last [`SUCCESSORS_KEPT`] clusters restored from this one's backups for which
    /// [`Self::judge`] has decided whether they replace this one, oldest first.
    pub judged: Vec<String>,
    /// The id of the cluster that has replaced this one. While it is set, no key is acquired or renewed.
    pub superseded_by: Option<String>,
}

impl SuccessorsRecord {
    /// Returns true if neither `outage` nor a later one is recorded.
    pub fn lacks(&self, outage: &Outage) -> bool {
        self.outages.last().is_none_or(|last| last.ended_at_ms < outage.ended_at_ms)
    }

    pub fn note(&mut self, outage: Outage) {
        if self.lacks(&outage) {
            push_bounded(&mut self.outages, outage, OUTAGES_KEPT);
        }
    }

    /// Marks this cluster as replaced if `successor` was restored from its backup during an outage. This is
    /// decided only once per successor, so that the same successor cannot stop this cluster after a later
    /// outage, or after an operator has told this cluster to resume.
    pub fn judge(&mut self, successor: &RestoreOrigin, now_ms: u64, wall_ms: u64) {
        if self.judged.contains(&successor.cluster_id) {
            return;
        }
        push_bounded(&mut self.judged, successor.cluster_id.clone(), SUCCESSORS_KEPT);
        if self.outages.iter().any(|outage| outage.covers(successor, now_ms, wall_ms)) {
            self.superseded_by = Some(successor.cluster_id.clone());
        }
    }

    /// Returns the ids of the clusters that were restored from this one's backups and must stop, because this
    /// cluster keeps serving. Empty if another cluster has replaced this one.
    pub fn outlasted(&self) -> &[String] {
        if self.superseded_by.is_none() { &self.judged } else { &[] }
    }

    /// Stops this restored cluster in favor of `cluster_id`, unless another cluster has already replaced it.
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
