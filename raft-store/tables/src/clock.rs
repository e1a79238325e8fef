//! The cluster clock, the only source of cluster time. The caller passes in `CLOCK_BOOTTIME`.
//!
//! Cluster time is a counter in milliseconds since the epoch. A leader stamps an entry with `base + elapsed
//! boot time`, where `base` is the last stamp in its log and state at the beginning of its term, plus up to a
//! second of the time since that entry arrived. So cluster time stands still during a longer outage, and
//! never runs ahead of real time (invariant 3).

use bincode::{Decode, Encode};

/// After this long without a leader, drones' heartbeats from earlier terms no longer count as fresh.
pub const LONG_OUTAGE_MS: u64 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LedTerm {
    term: u64,
    base_ms: u64,
    began_boot_ms: u64,
    last_stamp_ms: u64,
    own_term_only: bool,
}

impl LedTerm {
    /// Returns the cluster time at `boot_ms`, which is never less than the last stamp.
    fn now_ms(&self, boot_ms: u64) -> u64 {
        let elapsed_ms = boot_ms.saturating_sub(self.began_boot_ms);
        self.base_ms.saturating_add(elapsed_ms).max(self.last_stamp_ms)
    }
}

#[derive(Debug, Clone, Default)]
pub struct ClusterClock {
    led: Option<LedTerm>,
}

impl ClusterClock {
    /// Returns the timestamp for an entry that this node appends as the leader of `term`. Entries are stamped
    /// on append, so a proposal that waited for a later term gets a stamp of that term.
    ///
    /// The last two arguments matter only for a term's first stamp. `last_logged_ms` is the time that the
    /// term starts from; in a new cluster it is the leader's wall clock. `leaderless_ms` is how long this
    /// node knew of no leader before its election, or `None` if unknown, as after a restart.
    pub fn stamp(
        &mut self,
        term: u64,
        boot_ms: u64,
        last_logged_ms: u64,
        leaderless_ms: Option<u64>,
    ) -> Stamp {
        let led = match &mut self.led {
            Some(led) if led.term == term => led,
            slot => slot.insert(LedTerm {
                term,
                base_ms: last_logged_ms,
                began_boot_ms: boot_ms,
                last_stamp_ms: last_logged_ms,
                own_term_only: leaderless_ms.is_none_or(|ms| ms > LONG_OUTAGE_MS),
            }),
        };
        led.last_stamp_ms = led.now_ms(boot_ms);
        Stamp { cluster_time_ms: led.last_stamp_ms, own_term_only: led.own_term_only }
    }

    /// Returns the current cluster time, if this node leads `term` and has stamped an entry in it.
    pub fn now_ms(&self, term: u64, boot_ms: u64) -> Option<u64> {
        self.led.as_ref().filter(|led| led.term == term).map(|led| led.now_ms(boot_ms))
    }

    /// Returns the cluster time at which `term` began, if this node leads it and has stamped an entry in it.
    pub fn base_ms(&self, term: u64) -> Option<u64> {
        self.led.as_ref().filter(|led| led.term == term).map(|led| led.base_ms)
    }
}

/// The time at which the leader appended an entry, from its [`ClusterClock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Stamp {
    /// Cluster time in milliseconds since the epoch.
    pub cluster_time_ms: u64,
    /// If set, backends may be placed only on drones that sent a heartbeat in this term. Set after a long
    /// time without a leader: cluster time stood still, so older heartbeats look fresher than they are.
    pub own_term_only: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_starts_at_the_last_stamp_and_runs_with_boot_time() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.stamp(1, 500, 10_000, Some(0)).cluster_time_ms, 10_000);
        // What the log holds later does not matter within the term.
        assert_eq!(clock.stamp(1, 750, 99_999_999, Some(0)).cluster_time_ms, 10_250);
    }

    #[test]
    fn a_proposal_is_stamped_by_the_term_in_which_it_is_appended() {
        let mut clock = ClusterClock::default();
        clock.stamp(1, 0, 10_000, Some(0));
        clock.stamp(1, 60_000, 0, Some(0));
        // This node lost its leadership; others logged only up to 12 s. Its old term would say 100 s.
        assert_eq!(clock.stamp(3, 90_000, 12_000, Some(0)).cluster_time_ms, 12_000);
        assert_eq!(clock.now_ms(1, 90_000), None);
    }

    #[test]
    fn time_never_falls_within_a_term_even_if_boot_time_does() {
        let mut clock = ClusterClock::default();
        clock.stamp(1, 1_000, 5_000, Some(0));
        assert_eq!(clock.stamp(1, 3_000, 0, Some(0)).cluster_time_ms, 7_000);
        assert_eq!(clock.stamp(1, 2_000, 0, Some(0)).cluster_time_ms, 7_000);
        assert_eq!(clock.now_ms(1, 2_000), Some(7_000));
    }

    #[test]
    fn after_a_long_outage_heartbeats_of_earlier_terms_are_not_trusted() {
        for (leaderless, expected) in
            [(Some(0), false), (Some(5_000), false), (Some(5_001), true), (None, true)]
        {
            assert_eq!(ClusterClock::default().stamp(1, 0, 0, leaderless).own_term_only, expected);
        }
    }
}
