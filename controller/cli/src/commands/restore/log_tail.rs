//! Ranks the old controller's state, whose last entries may never have been committed. No IO.
//!
//! A backup has only committed entries. One of a later term therefore has all that the old controller's log
//! can have committed, even if that log is longer.

use holdfast_backup::Header;

/// The last log entry in a state that a restore can begin from.
pub(super) struct LogEnd {
    pub(super) cluster_id: String,
    pub(super) term: u64,
    pub(super) index: u64,
    /// It includes the entries of an old controller's log.
    pub(super) is_exported: bool,
}

impl LogEnd {
    pub(super) fn new(header: &Header, is_exported: bool) -> Self {
        Self { cluster_id: header.cluster_id.clone(), term: header.term, index: header.index, is_exported }
    }

    /// Terms start again from the backup's after a restore, so only those of one cluster compare.
    fn is_overruled_by(&self, other: &Self) -> bool {
        self.is_exported && other.cluster_id == self.cluster_id && other.term > self.term
    }

    /// The newest of `all` has the largest rank.
    pub(super) fn rank<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> (u64, u64) {
        let later = all.into_iter().filter(|other| self.is_overruled_by(other));
        (later.map(|other| other.index).fold(self.index, u64::min), self.term)
    }

    /// Whether this log may have entries that a restore of its cluster at `fork_index` lacks. The restored
    /// state's term is not recorded, but is below the new cluster's.
    pub(super) fn may_exceed(&self, fork_index: u64, new_clusters_term: u64) -> bool {
        self.index > fork_index || self.term >= new_clusters_term
    }

    /// Says what a restore from `chosen` leaves out of this log, if it is the longer one.
    pub(super) fn left_out_by(&self, chosen: &Self) -> Option<String> {
        (self.is_overruled_by(chosen) && self.index >= chosen.index).then(|| {
            format!(
                "the end of the old controller's log (term {}, up to index {}) is left out: a leader of term \
                 {} has replaced it, so it was never acknowledged",
                self.term, self.index, chosen.term
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(cluster_id: &str, term: u64, index: u64) -> LogEnd {
        LogEnd { cluster_id: cluster_id.to_owned(), term, index, is_exported: false }
    }

    #[test]
    fn a_log_may_exceed_a_restored_state_if_it_is_longer_or_of_a_later_term() {
        let logs = [(3, 99), (3, 100), (3, 101), (4, 99)];
        let found = logs.map(|(term, index)| backup("a", term, index).may_exceed(100, 4));
        assert_eq!(found, [false, false, true, true]);
    }

    #[test]
    fn the_survivors_log_wins_unless_its_cluster_has_a_later_term_or_a_source_has_a_larger_index() {
        let log = LogEnd { is_exported: true, ..backup("a", 3, 110) };
        for (other, log_wins, is_reported) in [
            (backup("a", 3, 105), true, false),
            (backup("a", 4, 105), false, true),
            (backup("a", 4, 110), false, true),
            (backup("a", 4, 120), false, false),
            // A later leader can commit entries of an earlier term.
            (backup("a", 2, 120), false, false),
            (backup("ancestor", 9, 50), true, false),
        ] {
            let all = [&log, &other];
            assert_eq!(log.rank(all) > other.rank(all), log_wins, "{} {}", other.term, other.index);
            assert_eq!(log.left_out_by(&other).is_some(), is_reported);
        }
    }
}
