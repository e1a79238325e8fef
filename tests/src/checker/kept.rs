//! Invariant 13: a kept key runs again within its lease and 5 s, whenever a majority and a fitting drone are there.
//!
//! The time counts from the key's last process or from the end of the last disturbance, whichever is later. A disturbance restarts
//! the count rather than pausing it: it may have hit the drone that the key had just been given to, which costs another lease.

use super::processes::Life;
use std::ops::Range;

/// What a restart may take beyond the lease, in milliseconds.
pub const RESTART_MS_MAX: u64 = 5_000;

/// Slow writes outside disturbances are excused for this long, in milliseconds, plus [`STALLS_PERCENT_MAX`] of the watched time.
const STALLS_MS_MAX: u64 = 10_000;
const STALLS_PERCENT_MAX: u64 = 2;

/// The conditions under which keys were kept. All times are of `CLOCK_BOOTTIME`, in milliseconds.
#[derive(Debug, Clone)]
pub struct KeptPeriod {
    /// When the keys were kept and the process table was scanned.
    pub watched: Range<u64>,
    /// When a majority or a fitting drone may have been missing, in any order. An empty range only restarts the count.
    pub disturbances: Vec<Range<u64>>,
    /// When no write was prompt, in the order of time. A busy machine does that without a fault, but so may a bug.
    pub stalls: Vec<Range<u64>>,
    /// The keys' ttl.
    pub lease_ms: u64,
}

impl KeptPeriod {
    /// For how long a stall was not covered by any disturbance, in milliseconds.
    pub fn unexplained_ms(&self, stall: &Range<u64>) -> u64 {
        stall.clone().filter(|at_ms| !self.disturbances.iter().any(|range| range.contains(at_ms))).count()
            as u64
    }

    /// The stalls that count as disturbances: the earliest, up to the cap.
    fn excused_stalls(&self) -> impl Iterator<Item = Range<u64>> {
        let mut left_ms = STALLS_MS_MAX + (self.watched.end - self.watched.start) * STALLS_PERCENT_MAX / 100;
        self.stalls
            .iter()
            .filter(move |stall| {
                left_ms
                    .checked_sub(self.unexplained_ms(stall))
                    .inspect(|rest_ms| left_ms = *rest_ms)
                    .is_some()
            })
            .cloned()
    }

    /// Returns the key's longest undisturbed time without a process, or an error if that is too long.
    pub fn check(&self, key: &str, lives: &[Life]) -> Result<u64, String> {
        let Range { start, end } = self.watched;
        let running = lives.iter().filter(|life| life.key == key).map(|life| life.first_ms..life.last_ms);
        let mut excused: Vec<_> =
            running.chain(self.disturbances.iter().cloned()).chain(self.excused_stalls()).collect();
        excused.push(end..end);
        excused.sort_by_key(|range| range.start);
        let (mut since_ms, mut longest_ms) = (start, 0);
        for range in excused {
            let down_ms = range.start.saturating_sub(since_ms);
            if down_ms > self.lease_ms + RESTART_MS_MAX {
                return Err(format!(
                    "the kept key {key} did not run for {down_ms} ms from {since_ms} on, without a fault"
                ));
            }
            (since_ms, longest_ms) = (since_ms.max(range.end), longest_ms.max(down_ms));
            if since_ms >= end {
                break;
            }
        }
        Ok(longest_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a minute, given in seconds, with a lease of 6 s. Another key runs all the time.
    fn check(runs: &[(u64, u64)], disturbances: &[(u64, u64)]) -> Result<u64, String> {
        check_with_stalls(runs, disturbances, &[])
    }

    fn check_with_stalls(
        runs: &[(u64, u64)],
        disturbances: &[(u64, u64)],
        stalls: &[(u64, u64)],
    ) -> Result<u64, String> {
        let life = |key: &str, (from, to): (u64, u64)| Life {
            key: key.to_owned(),
            token: from,
            first_ms: from * 1_000,
            last_ms: to * 1_000,
            processes_max: 1,
        };
        let lives: Vec<_> = runs.iter().map(|run| life("k", *run)).chain([life("other", (0, 60))]).collect();
        let [disturbances, stalls] =
            [disturbances, stalls].map(|all| all.iter().map(|(from, to)| from * 1_000..to * 1_000).collect());
        KeptPeriod { watched: 0..60_000, disturbances, stalls, lease_ms: 6_000 }.check("k", &lives)
    }

    #[test]
    fn a_kept_key_that_returns_late_or_never_is_reported() {
        assert_eq!(check(&[(21, 60), (0, 10)], &[]), Ok(11_000));
        assert_eq!(
            check(&[(0, 10), (22, 60)], &[]).unwrap_err(),
            "the kept key k did not run for 12000 ms from 10000 on, without a fault"
        );
        for runs in [&[(12, 60)][..], &[(0, 48)], &[]] {
            assert!(check(runs, &[]).is_err(), "{runs:?}");
        }
        assert_eq!(check(&[(0, 55), (90, 95)], &[]), Ok(5_000), "only the watched time counts");
    }

    #[test]
    fn slow_writes_without_a_fault_are_excused_only_up_to_a_cap() {
        let runs = [(0, 10), (40, 60)];
        assert_eq!(check_with_stalls(&runs, &[], &[(20, 30)]), Ok(10_000));
        assert!(check_with_stalls(&runs, &[], &[(10, 40)]).is_err());
        assert!(check_with_stalls(&runs, &[], &[(0, 5), (5, 10), (20, 30)]).is_err(), "the cap is for all");
        assert_eq!(check_with_stalls(&runs, &[(10, 30)], &[(10, 40)]), Ok(0), "faults cost none of it");
    }

    #[test]
    fn a_disturbance_restarts_the_count_and_excuses_nothing_else() {
        let runs = [(0, 10), (40, 60)];
        assert_eq!(check(&runs, &[(15, 30), (16, 17)]), Ok(10_000));
        assert_eq!(check(&runs, &[(20, 20), (30, 30)]), Ok(10_000));
        assert!(check(&runs, &[(5, 28)]).is_err());
        assert!(check(&runs, &[(22, 45)]).is_err());
    }
}
