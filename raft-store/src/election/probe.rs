//! Detects whether a link can carry real traffic. No IO; times count from boot.
//!
//! Pulses are small, so they also pass a link that drops large packets or has hardly any bandwidth. Such a
//! link is *narrow*. To detect it, each member sends *probes* to every other on a separate connection:
//!
//! - A small probe fills at least one packet. The link is narrow if a much later pulse overtakes it.
//! - A large probe follows a small one that was slow. The link is narrow if it does not arrive in time.
//!
//! Only a timely large probe clears the verdict. Probes run whoever leads, so a leader that stepped down
//! because of its links does not appear healthy merely because it has less to send.

use std::time::Duration;

/// The size of a small probe. The transport pads it on links with larger packets.
pub const SMALL_BYTES: usize = 4 << 10;
/// The size of a large probe. With the default election timeout, it needs 1 Mbit/s to arrive in time.
pub const LARGE_BYTES: usize = 128 << 10;
/// The number of round trips added to a small probe's timeout, to allow for opening its connection.
pub const SMALL_TRIPS: u32 = 2;
/// The number of round trips added to a large probe's timeout, to allow for TCP's slow start.
pub const LARGE_TRIPS: u32 = 5;

/// A small probe counts as slow if it takes this much longer than 1.5 times the usual round trip. For scale,
/// its bytes take 33 ms at 1 Mbit/s.
const SLOW_BY: Duration = Duration::from_millis(25);
/// The cooldown between large probes, which bounds their cost on a link with jitter.
const LARGE_PAUSE: Duration = Duration::from_secs(2);
/// The pause between large probes on a slow link that a quorum needs: long, since probes delay real traffic.
const LARGE_PAUSE_IN_USE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct Prober {
    pub is_narrow: bool,
    /// The shortest round trip of a status message since the last large probe: a baseline without queueing.
    usual: Duration,
    large_ended: Option<Duration>,
}

impl Prober {
    /// Records that a small test message (probe) `took` this long, and returns whether to send a large one.
    /// `round_trip` is measured with status messages. `needs_narrow` is true if this member reaches a quorum
    /// only over links that pass only small messages.
    pub fn small_arrived(
        &mut self,
        now: Duration,
        took: Duration,
        round_trip: Duration,
        needs_narrow: bool,
    ) -> bool {
        self.usual = self.usual.min(round_trip);
        let is_slower_than = |usual: Duration| took > usual * 3 / 2 + SLOW_BY;
        let may_change =
            if self.is_narrow { !is_slower_than(round_trip) } else { is_slower_than(self.usual) };
        let pause = if self.is_narrow && needs_narrow { LARGE_PAUSE_IN_USE } else { LARGE_PAUSE };
        may_change && self.large_ended.is_none_or(|at| now >= at + pause)
    }

    /// Records whether a large probe has arrived in time. `round_trip` is that of a pulse just before it.
    pub fn large_ended(&mut self, now: Duration, is_in_time: bool, round_trip: Duration) {
        *self = Self { is_narrow: !is_in_time, usual: round_trip, large_ended: Some(now) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_large_probe_follows_a_change_and_not_a_steady_delay() {
        let mut prober = Prober::default();
        assert!(!prober.small_arrived(ms(0), ms(2), ms(1), false));
        assert!(prober.small_arrived(ms(500), ms(80), ms(80), false));
        prober.large_ended(ms(1_000), true, ms(80));
        assert!(!prober.small_arrived(ms(2_999), ms(400), ms(400), false), "too soon");
        assert!(!prober.small_arrived(ms(9_000), ms(90), ms(90), false));
        assert!(prober.small_arrived(ms(9_500), ms(400), ms(400), false), "a queue delays the pulses too");
    }

    #[test]
    fn a_slow_link_that_passed_while_it_had_a_queue_is_probed_again_when_it_is_idle() {
        let mut prober = Prober::default();
        prober.large_ended(ms(0), true, ms(700));
        assert!(prober.small_arrived(ms(5_000), ms(130), ms(1), false));
    }

    #[test]
    fn a_narrow_link_is_tried_again_when_it_looks_better_and_seldom_while_it_is_needed() {
        let mut prober = Prober::default();
        prober.large_ended(ms(0), false, ms(130));
        assert!(!prober.small_arrived(ms(5_000), ms(130), ms(1), false));
        assert!(!prober.small_arrived(ms(5_000), ms(2), ms(1), true));
        assert!(prober.small_arrived(ms(5_000), ms(2), ms(1), false));
        assert!(prober.small_arrived(ms(60_000), ms(2), ms(1), true));
        assert!(prober.is_narrow, "a small probe clears nothing");
    }
}
