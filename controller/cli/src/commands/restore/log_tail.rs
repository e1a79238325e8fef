//! Ranks the old controller's state, whose last log entries may be uncommitted, against the backups.
//!
//! A backup contains only committed entries. A backup of a later term therefore has every committed entry of
//! the old controller's log, even if that log is longer.

use holdfast_backup::Header;

/// The last log entry of a state from which a restore can begin.
pub(super) struct LogEnd {
    pub(super) cluster_id: String,
    pub(super) term: u64,
    pub(super) index: u64,
    /// Whether the state was exported from an old controller's log, and so may have uncommitted entries.
    pub(super) is_exported: bool,
}

impl LogEnd {
    pub(super) fn new(header: &Header, is_exported: bool) -> Self {
        Self { cluster_id: header.cluster_id.clone(), term: header.term, index: header.index, is_exported }
    }

    /// Returns true if this log may end in uncommitted entries, and `other` has a later term of this cluster.
    fn is_overruled_by(&self, other: &Self) -> bool {
        self.is_exported && other.cluster_id == self.cluster_id && other.term > self.term
    }

    /// Returns a sort key under which the newest state among `all` is the largest.
    pub(super) fn rank<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> (u64, u64) {
        let later = all.into_iter().filter(|other| self.is_overruled_by(other));
        (later.map(|other| other.index).fold(self.index, u64::min), self.term)
    }

    /// Returns true if this log may have entries that the new cluster lacks. That cluster was restored from a
    /// state ending at `fork_index`, whose last term is not recorded but is below `new_clusters_term`.
    pub(super) fn may_exceed(&self, fork_index: u64, new_clusters_term: u64) -> bool {
        self.index > fork_index || self.term >= new_clusters_term
    }

    /// Describes the entries that restoring `chosen` omits, if this log is longer but of an older term.
    pub(super) fn omitted_entries_note(&self, chosen: &Self) -> Option<String> {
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
            assert_eq!(log.omitted_entries_note(&other).is_some(), is_reported);
        }
    }
}
