//! The offset of cluster time from the wall clock. Cluster time falls behind during every outage
//! ([`crate::clock`]), so converting an old timestamp needs the offset of that time. `apply` uses the latest
//! offset to schedule certificate orders, but never to decide about keys.

use crate::codec::{OneVersion, decode};
use crate::kv::{ReadState, Table};
use crate::old_levels::FORMAT_LEVEL_WALL_CLOCK;
use crate::row_keys;
use crate::state_error::StateError;
use crate::view::View;
use bincode::{Decode, Encode};
use holdfast_types::time::{ClusterTime, WallTime};

const OFFSETS_MAX: usize = 64;
/// Changes of the offset up to this size are not recorded.
const TOLERANCE_MS: u64 = 1_000;

/// `meta/wall_clock`: the history of the offset between cluster time and the leader's wall clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct WallClockRecord {
    /// Oldest first: a cluster time, and the wall clock's lead over it in milliseconds from then on.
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
        // If the history is full, evict the offset that differs least from the one before it. Small steps
        // from elections and clock drift then cannot displace the large step of a long outage.
        if offsets.len() >= OFFSETS_MAX
            && let Some(at) = (1..offsets.len()).min_by_key(|at| offsets[*at].1.abs_diff(offsets[at - 1].1))
        {
            offsets.remove(at);
        }
        // Start the new offset 1 ms after `now`. An entry from before an outage may also have time `now`, and
        // must keep the old offset.
        offsets.push((ClusterTime::from_ms(now.cluster_ms().saturating_add(1)), offset_ms));
        true
    }

    /// Converts the current cluster time to the leader's wall clock, within a second, if an offset is known.
    pub fn leaders_time(&self, now: ClusterTime) -> Option<WallTime> {
        self.offsets.last().map(|(_, offset_ms)| now.to_wall(*offset_ms))
    }

    /// Converts a past cluster time to the then leader's wall clock. Returns `None` if no offset is that old.
    pub fn time_at(&self, at: ClusterTime) -> Option<WallTime> {
        self.offsets.iter().rfind(|(from, _)| *from <= at).map(|(_, offset_ms)| at.to_wall(*offset_ms))
    }
}

impl<R: ReadState> View<R> {
    /// Returns the clock offsets. Empty below format level 3, and after an upgrade until one is recorded.
    pub fn wall_clock(&self) -> Result<WallClockRecord, StateError> {
        if let Some(record) = self.0.get(Table::Meta, row_keys::WALL_CLOCK)? {
            return decode(&record);
        }
        // With no row stored, cluster time equals the wall clock, unless the cluster was formed at a format
        // level that did not record offsets or has raised its level since. The offset is then unknown.
        let is_exact = self.format_level()? >= FORMAT_LEVEL_WALL_CLOCK && self.format_since()? == 0;
        Ok(WallClockRecord { offsets: Vec::from_iter(is_exact.then_some((ClusterTime::from_ms(0), 0))) })
    }

    /// Converts the current cluster time to the leader's wall clock in Unix milliseconds, the same on all
    /// replicas. Returns `now_ms` while no offset is known.
    pub fn leader_wall_ms(&self, now_ms: u64) -> Result<u64, StateError> {
        Ok(self.wall_clock()?.leaders_time(ClusterTime::from_ms(now_ms)).map_or(now_ms, WallTime::wall_ms))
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
