//! A rate limit that allows bursts.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A token bucket.
pub(super) struct Rate {
    interval: Duration,
    burst: u32,
    /// When the bucket will be full again.
    full_at: Mutex<Instant>,
}

impl Rate {
    pub(super) fn new(per_second: u32, burst: u32) -> Self {
        Self { interval: Duration::from_secs(1) / per_second, burst, full_at: Mutex::new(Instant::now()) }
    }

    /// Takes a token, if there is one.
    pub(super) fn admits(&self, now: Instant) -> bool {
        let mut full_at = self.full_at.lock();
        let later = now.max(*full_at) + self.interval;
        let is_admitted = later <= now + self.interval * self.burst;
        if is_admitted {
            *full_at = later;
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_admitted_and_then_the_rate() {
        let (rate, start) = (Rate::new(10, 20), Instant::now());
        let admitted = |ms| (0..100).filter(|_| rate.admits(start + Duration::from_millis(ms))).count();
        assert_eq!([0, 500, 60_000].map(admitted), [20, 5, 20]);
    }
}
