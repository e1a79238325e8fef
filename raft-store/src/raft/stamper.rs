//! Stamps log entries with cluster time, and measures the periods without a leader.

use crate::system::boot_clock::boot_ms;
use holdfast_tables::clock::{ClusterClock, Stamp};
use holdfast_tables::{OUTAGE_MS_MIN, Outage, QuorumGap};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// A new leader advances cluster time by the time since the last log entry, but by at most this much. That
/// covers an election, but keeps a longer outage from making drones count as lost.
const GAP_COUNTED_MS_MAX: u64 = 1_000;

/// A record of when this node last led with a quorum. It is cleared when the node follows another leader.
#[derive(Clone, Copy)]
struct LedQuorum {
    term: u64,
    boot_ms: u64,
    /// The last outage that was detected between two quorum checks.
    outage: Option<Outage>,
}

/// Gives log entries their cluster time, from this node's [`ClusterClock`] and its inputs.
pub struct Stamper {
    /// Reads `CLOCK_BOOTTIME`, in milliseconds.
    boot_ms: fn() -> u64,
    clock: Mutex<ClusterClock>,
    /// The last stamp in the log, or 0 if there is none. The log store updates it.
    last_in_log_ms: AtomicU64,
    /// The boot time at which `last_in_log_ms` was set, which is after that entry was stamped.
    logged_boot_ms: AtomicU64,
    /// The cluster time of the applied state. The state machine updates it.
    pub last_applied_ms: AtomicU64,
    /// The boot time at which this node last heard from a leader or led a quorum, or 0 if it never has.
    pub leader_heard_boot_ms: AtomicU64,
    /// The last long period in which no leader was heard, in boot time. Set when a leader's message ends it.
    silence: Mutex<Option<Range<u64>>>,
    /// The last term that this node led, and how long it had been without a leader before that term.
    outage: Mutex<Option<(u64, Option<u64>)>>,
    quorum: Mutex<Option<LedQuorum>>,
}

impl Default for Stamper {
    fn default() -> Self {
        Self::with_clock(boot_ms)
    }
}

impl Stamper {
    /// Creates a stamper with a substitute for `CLOCK_BOOTTIME`, for the simulation.
    pub fn with_clock(boot_ms: fn() -> u64) -> Self {
        Self {
            boot_ms,
            clock: Mutex::default(),
            last_in_log_ms: AtomicU64::default(),
            logged_boot_ms: AtomicU64::default(),
            last_applied_ms: AtomicU64::default(),
            leader_heard_boot_ms: AtomicU64::default(),
            silence: Mutex::default(),
            outage: Mutex::default(),
            quorum: Mutex::default(),
        }
    }

    pub fn set_last_in_log(&self, stamp_ms: u64) {
        // Store the arrival time first, so that no reader pairs the new stamp with an earlier arrival time.
        self.logged_boot_ms.store((self.boot_ms)(), Ordering::Release);
        self.last_in_log_ms.store(stamp_ms, Ordering::Release);
    }

    pub fn last_in_log_ms(&self) -> u64 {
        self.last_in_log_ms.load(Ordering::Acquire)
    }

    /// Returns the stamp for an entry appended in `term`. `anchor_ms` is a new cluster's initial time.
    pub fn stamp(&self, term: u64, anchor_ms: u64) -> Stamp {
        let now_ms = (self.boot_ms)();
        let in_log_ms = self.last_in_log_ms();
        let gap_ms =
            now_ms.saturating_sub(self.logged_boot_ms.load(Ordering::Acquire)).min(GAP_COUNTED_MS_MAX);
        let resumed_ms = if in_log_ms == 0 { 0 } else { in_log_ms.saturating_add(gap_ms) };
        let logged = resumed_ms.max(self.last_applied_ms.load(Ordering::Acquire));
        let logged = if logged == 0 { anchor_ms } else { logged };
        let leaderless_ms = self.term_began(term);
        let mut clock = self.clock.lock();
        clock.stamp(term, now_ms, logged, leaderless_ms)
    }

    /// Returns how long this node had no leader before it began to lead `term`, or `None` if it never knew
    /// one. The first call in a term measures this, so it must precede [`Self::led_quorum`], which resets the
    /// timer.
    pub fn term_began(&self, term: u64) -> Option<u64> {
        let mut outage = self.outage.lock();
        match *outage {
            Some((known, leaderless_ms)) if known == term => leaderless_ms,
            _ => {
                let heard = self.leader_heard_boot_ms.load(Ordering::Acquire);
                let leaderless_ms = (heard != 0).then(|| (self.boot_ms)().saturating_sub(heard));
                *outage = Some((term, leaderless_ms));
                leaderless_ms
            }
        }
    }

    /// Returns the current cluster time, if this node leads `term`.
    pub fn now_ms(&self, term: u64) -> Option<u64> {
        self.clock.lock().now_ms(term, (self.boot_ms)())
    }

    /// Returns the cluster time at which `term` began, and how long this node had no leader before that.
    /// Returns `None` unless `term` is the last term in which this node has stamped an entry.
    ///
    /// A period without a leader counts even if a leader's message ended it a moment ago: when a partition
    /// heals, the old leader's delayed messages arrive just before the election, and would hide the outage.
    /// The caller checks the period against the time of the last log entry.
    pub fn term_start(&self, term: u64) -> Option<(u64, Option<u64>)> {
        let (_, leaderless_ms) = (*self.outage.lock()).filter(|(known, _)| *known == term)?;
        let now_ms = (self.boot_ms)();
        let recent = self.silence.lock().clone().filter(|it| now_ms.saturating_sub(it.end) < OUTAGE_MS_MIN);
        let leaderless_ms = leaderless_ms.max(recent.map(|it| now_ms.saturating_sub(it.start)));
        Some((self.clock.lock().base_ms(term)?, leaderless_ms))
    }

    /// Records that this node leads `term` with a quorum. Call it at least once per election timeout: a long
    /// gap between calls counts as an outage, since a leader can keep its term through a partition or a
    /// pause. The two calls may be in different terms, unless this node has heard from another leader in
    /// between.
    pub fn led_quorum(&self, term: u64, wall_ms: u64, election_timeout_ms: u64) {
        self.term_began(term);
        let boot_ms = (self.boot_ms)();
        self.leader_heard_boot_ms.store(boot_ms, Ordering::Release);
        let Some(at_ms) = self.now_ms(term) else { return };
        let mut quorum = self.quorum.lock();
        let outage = quorum.and_then(|before| {
            let gap = QuorumGap { at_ms, wall_ms, length_ms: boot_ms.saturating_sub(before.boot_ms) };
            gap.outage(election_timeout_ms).or(before.outage)
        });
        *quorum = Some(LedQuorum { term, boot_ms, outage });
    }

    /// Returns the milliseconds since this node last led `term` with a quorum, and the last detected outage.
    pub fn last_quorum(&self, term: u64) -> Option<(u64, Option<Outage>)> {
        let last = (*self.quorum.lock()).filter(|last| last.term == term)?;
        Some(((self.boot_ms)().saturating_sub(last.boot_ms), last.outage))
    }

    /// Records that a message has arrived from another node that leads.
    pub fn heard_of_leader(&self) {
        *self.quorum.lock() = None;
        let now_ms = (self.boot_ms)();
        let before_ms = self.leader_heard_boot_ms.swap(now_ms, Ordering::AcqRel);
        // Record the time since the last leader was heard if it is long, or since boot if none was heard.
        if before_ms == 0 || now_ms.saturating_sub(before_ms) >= OUTAGE_MS_MIN {
            *self.silence.lock() = Some(before_ms..now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    thread_local! {
        static BOOT_MS: Cell<u64> = const { Cell::new(0) };
    }

    #[test]
    fn a_new_leader_counts_an_election_but_no_long_outage() {
        for (silent_ms, counted_ms) in [(0, 0), (600, 600), (60_000, GAP_COUNTED_MS_MAX)] {
            let stamper = Stamper::with_clock(|| BOOT_MS.get());
            BOOT_MS.set(500);
            stamper.set_last_in_log(10_000);
            BOOT_MS.set(500 + silent_ms);
            assert_eq!(stamper.stamp(2, 0).cluster_time_ms, 10_000 + counted_ms);
        }
    }

    #[test]
    fn a_long_time_without_a_quorum_is_an_outage_unless_another_node_has_led() {
        let stamper = Stamper::with_clock(|| BOOT_MS.get());
        let led = |term, boot_ms| {
            BOOT_MS.set(boot_ms);
            stamper.stamp(term, 50_000);
            stamper.led_quorum(term, 900_000 + boot_ms, 1_000);
            stamper.last_quorum(term).unwrap().1
        };
        assert_eq!([led(2, 1_000), led(2, 10_000)], [None, None]);
        let outage = Outage { from_wall_ms: 911_000, to_wall_ms: 939_000, ended_at_ms: 88_000 };
        assert_eq!([led(2, 40_000), led(2, 41_000)], [Some(outage); 2]);
        // The healed partition brings an election, perhaps before the outage is recorded.
        assert_eq!(led(4, 42_000), Some(outage));
        assert_eq!(led(6, 90_000).map(|it| (it.from_wall_ms, it.to_wall_ms)), Some((943_000, 989_000)));
        stamper.heard_of_leader();
        assert_eq!(led(8, 140_000), None);
    }

    #[test]
    fn a_delayed_message_of_the_old_leader_does_not_hide_an_outage() {
        for (elected_ms, leaderless_ms) in [(62_000, 61_000), (75_000, 14_000)] {
            let stamper = Stamper::with_clock(|| BOOT_MS.get());
            for boot_ms in [1_000, 61_000] {
                BOOT_MS.set(boot_ms);
                stamper.heard_of_leader();
            }
            BOOT_MS.set(elected_ms);
            stamper.stamp(2, 0);
            assert_eq!(stamper.term_start(2).unwrap().1, Some(leaderless_ms));
        }
    }

    #[test]
    fn the_gap_is_not_added_to_the_time_of_a_later_snapshot() {
        let stamper = Stamper::with_clock(|| BOOT_MS.get());
        stamper.set_last_in_log(10_000);
        BOOT_MS.set(BOOT_MS.get() + 600);
        stamper.last_applied_ms.store(20_000, Ordering::Release);
        assert_eq!(stamper.stamp(2, 0).cluster_time_ms, 20_000);
    }
}
