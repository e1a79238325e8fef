//! The times that follow from the election timeout.

use std::time::Duration;

/// The longest round trip at which progress is promised, with a margin.
pub const NEAR: Duration = Duration::from_millis(600);

/// The configured election timeout.
#[derive(Debug, Clone, Copy)]
pub struct Timing(pub Duration);

impl Timing {
    pub fn from_ms(election_timeout_ms: u64) -> Self {
        Self(Duration::from_millis(election_timeout_ms))
    }

    /// Time between two pulses, and between two heartbeats.
    pub fn interval(self) -> Duration {
        (self.0 / 4).clamp(Duration::from_millis(1), Duration::from_secs(1))
    }

    /// Time between two pulses to a member that is silent.
    pub fn silent_interval(self) -> Duration {
        self.0.min(Duration::from_secs(1))
    }

    /// A member without jitter that sends nothing for this long is silent. Pulses overlap, so a steady delay adds nothing.
    pub fn silence(self) -> Duration {
        self.0 * 9 / 5
    }

    /// The most that a member's jitter adds to that.
    pub fn jitter_max(self) -> Duration {
        self.0 * 2
    }

    /// How long a response of a peer is waited for.
    pub fn response(self) -> Duration {
        (self.0 * 3).max(Duration::from_millis(1_500))
    }

    /// How long a probe may take, apart from round trips. Half of this passes between two probes.
    pub fn probe(self) -> Duration {
        self.response() * 2 / 3
    }

    /// openraft's leader lease. A leader yields if no quorum has acknowledged an append younger than this.
    pub fn lease(self) -> Duration {
        self.response() * 4 / 3
    }

    /// How long entries may take on a link. TCP's slow start needs nine round trips for the largest append.
    pub fn transfer(self, round_trip: Duration) -> Duration {
        self.lease() + round_trip * 10
    }

    /// How long another voter must have been the better leader before the leader hands over. Connections recover sooner than
    /// this after a partition.
    pub fn steady(self) -> Duration {
        self.response() * 2
    }
}
