//! Conversion from cluster time to wall-clock time.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// GET `/ctrl/cluster/clock`. Cluster time stands still while there is no leader, so it falls behind the time of day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClockOffsets {
    /// The wall clock's offsets from cluster time, oldest first. The first also applies to all earlier times.
    pub offsets: Vec<ClockOffset>,
}

/// How far the leader's wall clock was ahead of cluster time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClockOffset {
    /// The cluster time from which the offset applies, in milliseconds.
    pub from: u64,
    /// Milliseconds to add to a cluster time.
    pub offset_ms: i64,
}

impl ClockOffsets {
    /// Converts `cluster_ms` to wall-clock time, in milliseconds since 1970.
    pub fn time_of_day(&self, cluster_ms: u64) -> u64 {
        let offset = self.offsets.iter().rfind(|offset| offset.from <= cluster_ms).or(self.offsets.first());
        cluster_ms.saturating_add_signed(offset.map_or(0, |offset| offset.offset_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_time_gets_the_offset_that_applied_then() {
        let offsets = [(100, 5), (200, 3_000)].map(|(from, offset_ms)| ClockOffset { from, offset_ms });
        let clock = ClockOffsets { offsets: offsets.into() };
        assert_eq!([1, 199, 200].map(|ms| clock.time_of_day(ms)), [6, 204, 3_200]);
        assert_eq!(ClockOffsets::default().time_of_day(7), 7);
    }
}
