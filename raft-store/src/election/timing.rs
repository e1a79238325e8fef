//! The intervals and timeouts that are derived from the election timeout.

use std::time::Duration;

/// The round-trip time above which elections treat a member's link to a peer or to a quorum as slow. It is
/// the longest round trip at which the cluster is sure to make progress, plus a margin.
pub const NEAR: Duration = Duration::from_millis(600);

/// The configured election timeout.
#[derive(Debug, Clone, Copy)]
pub struct Timing(pub Duration);

impl Timing {
    pub fn from_ms(election_timeout_ms: u64) -> Self {
        Self(Duration::from_millis(election_timeout_ms))
    }

    /// Returns the interval between status messages (pulses) to each member, and between Raft heartbeats.
    pub fn interval(self) -> Duration {
        (self.0 / 4).clamp(Duration::from_millis(1), Duration::from_secs(1))
    }

    /// Returns the interval between status messages (pulses) to a member that has gone silent.
    pub fn silent_interval(self) -> Duration {
        self.0.min(Duration::from_secs(1))
    }

    /// Returns how long a peer may be silent until it counts as down. This does not depend on latency: a peer
    /// sends status messages without waiting for replies, so they arrive just as often on a slow link.
    pub fn silence(self) -> Duration {
        self.0 * 9 / 5
    }

    /// Returns the most that a member's jitter adds to [`Self::silence`].
    pub fn jitter_max(self) -> Duration {
        self.0 * 2
    }

    /// Returns the timeout for a peer's response.
    pub fn response(self) -> Duration {
        (self.0 * 3).max(Duration::from_millis(1_500))
    }

    /// Returns the timeout of a bandwidth probe, not counting round trips. Probes are half this time apart.
    pub fn probe(self) -> Duration {
        self.response() * 2 / 3
    }

    /// Returns the leader lease: a leader steps down if no quorum has acknowledged an append within it.
    pub fn lease(self) -> Duration {
        self.response() * 4 / 3
    }

    /// Returns the timeout of an append. It allows for TCP's slow start: nine round trips for the largest.
    pub fn transfer(self, round_trip: Duration) -> Duration {
        self.lease() + round_trip * 10
    }

    /// Returns how long another voter must remain a better candidate before the leader hands over to it. This
    /// is longer than connections need to recover from a partition.
    pub fn steady(self) -> Duration {
        self.response() * 2
    }
}
