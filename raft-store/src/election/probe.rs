//! Whether a link carries real traffic. Pure; times count from the machine's boot.
//!
//! Pulses are small, so they also pass a link that drops large packets or has hardly any bandwidth. Such a link is *narrow*. To
//! find it, each member sends every other one *probes* on a connection of their own:
//!
//! - A small probe fills at least one packet. The link is narrow if a much later pulse overtakes it.
//! - A large probe follows a small one that was slow. The link is narrow if it does not arrive in time.
//!
//! Only a large probe that arrives in time clears the verdict. Probes do not depend on who leads, so a member that has lost the
//! lead over its links does not look healthy merely because it has less to send.

use std::time::Duration;

/// Size of a small probe. The transport adds to it where packets are larger.
pub const SMALL_BYTES: usize = 4 << 10;
/// Size of a large probe. With the default election timeout it needs 1 Mbit/s.
pub const LARGE_BYTES: usize = 128 << 10;
/// Round trips that a small probe may take on top, to open its connection.
pub const SMALL_TRIPS: u32 = 2;
/// Round trips that a large probe may take on top, for TCP's slow start.
pub const LARGE_TRIPS: u32 = 5;

/// A small probe is slow if it takes this much longer than one and a half times the usual. At 1 Mbit/s its bytes take 33 ms.
const SLOW_BY: Duration = Duration::from_millis(25);
/// Least time between two large probes, which bounds their cost on a link with jitter.
const LARGE_PAUSE: Duration = Duration::from_secs(2);
/// The same on a narrow link that the cluster cannot do without. A large probe holds up the traffic there.
const LARGE_PAUSE_IN_USE: Duration = Duration::from_secs(60);

/// What the probes to one member have shown.
#[derive(Debug, Default)]
pub struct Prober {
    pub is_narrow: bool,
    /// The pulses' shortest round trip since the last large probe. Queueing lengthens the current one.
    usual: Duration,
    /// When the last large probe ended.
    large_ended: Option<Duration>,
}

impl Prober {
    /// Records that a small probe `took` so long, and returns whether a large one should follow. `round_trip` is that of the
    /// pulses, and `needs_narrow` says whether this member reaches a quorum only over narrow links.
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
