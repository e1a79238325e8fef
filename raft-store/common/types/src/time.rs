//! Cluster time and wall time, in milliseconds since 1970. Separate types keep them from being mixed up.
//!
//! Cluster time stands still while there is no leader, so every outage puts it further behind wall time.
//! Converting between them needs a measured offset. Both are plain numbers in JSON and bincode.
//!
//! ```compile_fail,E0308
//! use holdfast_types::time::{ClusterTime, WallTime};
//!
//! ClusterTime::from_ms(2).ms_since(WallTime::from_ms(1));
//! ```

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::time::{Duration, UNIX_EPOCH};

/// Converts `duration` to milliseconds, rounding down and saturating.
pub fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A time on the replicated log's clock, such as a backend's `status_at`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
#[serde(transparent)]
pub struct ClusterTime(u64);

/// A time on some machine's wall clock, such as the time of an alarm or a save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
#[serde(transparent)]
pub struct WallTime(u64);

impl ClusterTime {
    pub fn from_ms(cluster_ms: u64) -> Self {
        Self(cluster_ms)
    }

    pub fn cluster_ms(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds since `earlier`, not counting outages, or 0 if `earlier` is later.
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns how many milliseconds `wall` is ahead of this time. Both must be read at the same moment.
    pub fn offset_ms(self, wall: WallTime) -> i64 {
        wall.0.wrapping_sub(self.0).cast_signed()
    }

    /// Converts to wall time, using the [offset](Self::offset_ms) that applied at this time.
    pub fn to_wall(self, offset_ms: i64) -> WallTime {
        WallTime(self.0.saturating_add_signed(offset_ms))
    }
}

impl WallTime {
    pub fn now() -> Self {
        Self(UNIX_EPOCH.elapsed().map_or(0, whole_ms))
    }

    pub fn from_ms(wall_ms: u64) -> Self {
        Self(wall_ms)
    }

    pub fn wall_ms(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds since `earlier`, or 0 if `earlier` is later.
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bincode::{config, encode_to_vec};

    #[test]
    fn both_times_are_encoded_as_their_numbers() {
        let times = (ClusterTime::from_ms(70_000), WallTime::from_ms(90_000));
        assert_eq!(serde_json::to_string(&times).unwrap(), "[70000,90000]");
        let numbers = encode_to_vec((70_000_u64, 90_000_u64), config::standard()).unwrap();
        assert_eq!(encode_to_vec(times, config::standard()).unwrap(), numbers);
    }

    #[test]
    fn an_offset_converts_whichever_clock_is_ahead() {
        let cluster = ClusterTime::from_ms(50);
        for wall in [20, 80].map(WallTime::from_ms) {
            assert_eq!(cluster.to_wall(cluster.offset_ms(wall)), wall);
        }
    }
}
