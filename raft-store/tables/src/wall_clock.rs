//! How far cluster time is behind the time of day. It falls behind by the length of every outage ([`crate::clock`]), so showing
//! an old timestamp takes the offset of its own time.
//! `apply` schedules the orders of certificates by the last offset, and decides nothing about keys by it.

use crate::codec::{OneVersion, decode};
use crate::kv::{ReadState, Table};
use crate::old_levels::FORMAT_LEVEL_WALL_CLOCK;
use crate::row_keys;
use crate::state_error::StateError;
use crate::view::View;
use bincode::{Decode, Encode};
use holdfast_types::time::{ClusterTime, WallTime};

/// Most offsets that are kept.
const OFFSETS_MAX: usize = 64;
/// A smaller change of the offset is not recorded.
const TOLERANCE_MS: u64 = 1_000;

/// `meta/wall_clock`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct WallClockRecord {
    /// Oldest first: a cluster time, and how many milliseconds the leader's wall clock was ahead from then.
    pub offsets: Vec<(ClusterTime, i64)>,
}

impl OneVersion for WallClockRecord {}

impl WallClockRecord {
    /// Records that the wall clock shows `wall` at cluster time `now`. Returns whether the record changed.
    pub fn note(&mut self, now: ClusterTime, wall: WallTime) -> bool {
        let offsets = &mut self.offsets;
        let offset_ms = now.offset_ms(wall);
        if offsets.last().is_some_and(|(_, last_ms)| last_ms.abs_diff(offset_ms) <= TOLERANCE_MS) {
            return false;
        }
        // The smallest step is forgotten, so that elections and drift do not displace a long outage.
        if offsets.len() >= OFFSETS_MAX
            && let Some(at) = (1..offsets.len()).min_by_key(|at| offsets[*at].1.abs_diff(offsets[at - 1].1))
        {
            offsets.remove(at);
        }
        // The last entry before an outage may have this very time.
        offsets.push((ClusterTime::from_ms(now.cluster_ms().saturating_add(1)), offset_ms));
        true
    }

    /// The leader's wall clock at the present cluster time, to within a second. `None` without an offset.
    pub fn leaders_time(&self, now: ClusterTime) -> Option<WallTime> {
        self.offsets.last().map(|(_, offset_ms)| now.to_wall(*offset_ms))
    }

    /// The wall clock of whoever led at that cluster time. `None` if no offset is that old.
    pub fn time_at(&self, at: ClusterTime) -> Option<WallTime> {
        self.offsets.iter().rfind(|(from, _)| *from <= at).map(|(_, offset_ms)| at.to_wall(*offset_ms))
    }
}

impl<R: ReadState> View<R> {
    /// The clock offsets. Empty below format level 3, and until the first is recorded at that level.
    pub fn wall_clock(&self) -> Result<WallClockRecord, StateError> {
        if let Some(record) = self.0.get(Table::Meta, row_keys::WALL_CLOCK)? {
            return decode(&record);
        }
        // Cluster time begins at the wall clock, and no outage of a cluster that was formed at this level goes unrecorded.
        let is_exact = self.format_level()? >= FORMAT_LEVEL_WALL_CLOCK && self.format_since()? == 0;
        Ok(WallClockRecord { offsets: Vec::from_iter(is_exact.then_some((ClusterTime::from_ms(0), 0))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(record: &mut WallClockRecord, now_ms: u64, wall_ms: u64) -> bool {
        record.note(ClusterTime::from_ms(now_ms), WallTime::from_ms(wall_ms))
    }

    fn offsets<const N: usize>(numbers: [(u64, i64); N]) -> Vec<(ClusterTime, i64)> {
        numbers.map(|(from_ms, offset_ms)| (ClusterTime::from_ms(from_ms), offset_ms)).into()
    }

    #[test]
    fn only_a_change_of_more_than_a_second_is_recorded() {
        let mut record = WallClockRecord::default();
        let notes = [(10_000, 10_000), (20_000, 21_000), (30_000, 60_000), (40_000, 35_000)];
        assert_eq!(
            notes.map(|(now_ms, wall_ms)| note(&mut record, now_ms, wall_ms)),
            [true, false, true, true]
        );
        assert_eq!(record.offsets, offsets([(10_001, 0), (30_001, 30_000), (40_001, -5_000)]));
    }

    #[test]
    fn many_elections_do_not_displace_a_long_outage() {
        let mut record = WallClockRecord { offsets: offsets([(0, 0), (5, 3_600_000)]) };
        for election in 1..1_000 {
            let (now_ms, wall_ms) = (election * 10_000, election * 12_000 + 3_600_000);
            assert!(note(&mut record, now_ms, wall_ms) && !note(&mut record, now_ms, wall_ms));
        }
        assert_eq!(record.offsets.len(), OFFSETS_MAX);
        assert_eq!(record.offsets[..2], offsets([(0, 0), (5, 3_600_000)]));
    }
}
