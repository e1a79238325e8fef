//! Exponential back-off. The caller sleeps, and supplies the randomness.

use std::time::Duration;

/// A sequence of pauses that double up to a maximum.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    doublings: u32,
}

impl Backoff {
    pub const fn from_ms(first_ms: u64, max_ms: u64) -> Self {
        Self { first: Duration::from_millis(first_ms), max: Duration::from_millis(max_ms), doublings: 0 }
    }

    /// Returns the pause after `doublings` doublings. The state machine uses it, so results must not change.
    pub fn pause(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(doublings)).min(self.max)
    }

    /// Returns the current pause, and doubles the next one.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.pause(self.doublings);
        self.doublings = self.doublings.saturating_add(1);
        pause
    }

    pub fn reset(&mut self) {
        self.doublings = 0;
    }

    pub fn skip_to_max(&mut self) {
        self.doublings = u32::MAX;
    }
}

/// Returns between half and all of `pause`, for a `random` number in `0.0..=1.0`.
pub fn jittered(pause: Duration, random: f64) -> Duration {
    pause.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let mut backoff = Backoff::from_ms(20, 100);
        assert_eq!([(); 5].map(|()| backoff.next_pause().as_millis()), [20, 40, 80, 100, 100]);
        backoff.reset();
        assert_eq!(backoff.next_pause().as_millis(), 20);
        backoff.skip_to_max();
        assert_eq!([(); 2].map(|()| backoff.next_pause().as_millis()), [100, 100]);
    }

    #[test]
    fn jitter_takes_off_at_most_half() {
        let pauses = [-1.0, 0.0, 0.5, 1.0, 2.0].map(|random| jittered(Duration::from_secs(1), random));
        assert_eq!(pauses.map(|pause| pause.as_millis()), [500, 500, 750, 1_000, 1_000]);
    }
}
