//! Decides whether a replica's disk is healthy enough to lead.

use crate::system::boot_clock::boot_ms;
use crate::system::disk_space::ROOM_PERCENT;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A disk is stuck if a write takes this many election timeouts.
const STUCK_TIMEOUTS: u64 = 4;
/// A shorter write never makes a disk count as stuck, since a healthy disk occasionally takes this long.
const STUCK_MS_MIN: u64 = 1_000;
/// A stuck disk counts as healthy again after a period without a stuck write. That period is this multiple of
/// the stuck threshold. It exceeds 1, so that an always slow disk does not appear healthy between two syncs.
const RECOVERY_THRESHOLDS: u64 = 2;

/// The disk problem for which a replica must not lead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("the disk is full: {free} bytes are free, and {reserve} are reserved")]
    Full { free: u64, reserve: u64 },
    /// A write has been in flight for too long, or was a moment ago.
    #[error("the disk is stuck: a write of {what} has been waiting for it (the longest: {ms} ms)")]
    Stuck {
        /// The database whose write is stuck: `the log` or `the state`.
        what: &'static str,
        /// How long the write has been waiting, or did wait.
        ms: u64,
    },
}

impl Unfit {
    /// Returns the cause without numbers, for use as a metric label.
    pub fn cause(&self) -> &'static str {
        match self {
            Self::Full { .. } => "the disk is full",
            Self::Stuck { .. } => "the disk is stuck",
        }
    }
}

/// How long the current write to the log, and the one to the state, have been in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waits {
    pub log_ms: Option<u64>,
    pub state_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub struct DiskSample {
    /// The time of the measurement, from `boot_ms`.
    pub now_ms: u64,
    pub free: Option<u64>,
    pub waits: Waits,
}

/// Decides from samples whether the disk is fit, with hysteresis.
#[derive(Debug, Clone)]
pub struct Judge {
    reserve: u64,
    stuck_after_ms: u64,
    full: bool,
    /// The last stuck write: its database, its duration, and when it was last observed.
    stuck: Option<(&'static str, u64, u64)>,
}

impl Judge {
    pub fn new(reserve: u64, election_timeout_ms: u64) -> Self {
        let stuck_after_ms = (election_timeout_ms * STUCK_TIMEOUTS).max(STUCK_MS_MIN);
        Self { reserve, stuck_after_ms, full: false, stuck: None }
    }

    pub fn judge(&mut self, sample: DiskSample) -> Option<Unfit> {
        if let Some(free) = sample.free {
            let enough =
                if self.full { self.reserve.saturating_mul(ROOM_PERCENT) / 100 } else { self.reserve };
            self.full = free < enough;
        }
        let waits = [("the log", sample.waits.log_ms), ("the state", sample.waits.state_ms)];
        let longest = waits.into_iter().filter_map(|(what, ms)| Some((what, ms?))).max_by_key(|(_, ms)| *ms);
        match (longest, self.stuck) {
            (Some((what, ms)), _) if ms >= self.stuck_after_ms => {
                self.stuck = Some((what, ms, sample.now_ms))
            }
            (_, Some((_, _, last_ms)))
                if sample.now_ms.saturating_sub(last_ms) >= self.stuck_after_ms * RECOVERY_THRESHOLDS =>
            {
                self.stuck = None;
            }
            _ => {}
        }
        // Report a stuck disk before a full one, since it prevents all writes.
        match (self.stuck, self.full) {
            (Some((what, ms, _)), _) => Some(Unfit::Stuck { what, ms }),
            (None, true) => Some(Unfit::Full { free: sample.free.unwrap_or(0), reserve: self.reserve }),
            (None, false) => None,
        }
    }
}

pub struct DiskFitness {
    /// The free bytes, or [`u64::MAX`] if unknown.
    free: AtomicU64,
    unfit: watch::Sender<Option<Unfit>>,
    /// The [`boot_ms`] at which the disk became unfit, or 0 while it is fit.
    unfit_since_ms: AtomicU64,
}

impl Default for DiskFitness {
    fn default() -> Self {
        Self {
            free: AtomicU64::new(u64::MAX),
            unfit: watch::Sender::new(None),
            unfit_since_ms: AtomicU64::new(0),
        }
    }
}

impl DiskFitness {
    pub fn unfit(&self) -> Option<Unfit> {
        self.unfit.borrow().clone()
    }

    pub fn may_lead(&self) -> bool {
        self.unfit.borrow().is_none()
    }

    /// Returns whether a write is stuck on the disk, in which case this replica's Raft status may be stale.
    pub fn is_stuck(&self) -> bool {
        matches!(*self.unfit.borrow(), Some(Unfit::Stuck { .. }))
    }

    pub fn unfit_for(&self) -> Duration {
        match self.unfit_since_ms.load(Ordering::Acquire) {
            0 => Duration::ZERO,
            since => Duration::from_millis(boot_ms().saturating_sub(since)),
        }
    }

    pub fn free_bytes(&self) -> Option<u64> {
        Some(self.free.load(Ordering::Relaxed)).filter(|free| *free != u64::MAX)
    }

    pub fn set_free_bytes(&self, free: u64) {
        self.free.store(free, Ordering::Relaxed);
    }

    pub fn changes(&self) -> watch::Receiver<Option<Unfit>> {
        self.unfit.subscribe()
    }

    pub fn set(&self, unfit: Option<Unfit>) {
        if *self.unfit.borrow() == unfit {
            return;
        }
        let before = self.unfit.send_replace(unfit.clone());
        match (&before, &unfit) {
            (None, Some(why)) => {
                self.unfit_since_ms.store(boot_ms().max(1), Ordering::Release);
                tracing::error!(%why, "this replica must not lead and takes no proposals");
            }
            (Some(_), None) => {
                self.unfit_since_ms.store(0, Ordering::Release);
                tracing::info!("the disk is fit again: this replica may lead");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(now_ms: u64, free: Option<u64>, log_ms: Option<u64>) -> DiskSample {
        DiskSample { now_ms, free, waits: Waits { log_ms, state_ms: None } }
    }

    #[test]
    fn a_disk_is_full_below_the_reserve_and_has_room_only_well_above_it() {
        let mut judge = Judge::new(100, 200);
        assert_eq!(judge.judge(seen(0, None, None)), None, "what is not known is not held against it");
        assert_eq!(judge.judge(seen(1, Some(100), None)), None);
        assert_eq!(judge.judge(seen(2, Some(99), None)), Some(Unfit::Full { free: 99, reserve: 100 }));
        assert_eq!(judge.judge(seen(3, Some(124), None)), Some(Unfit::Full { free: 124, reserve: 100 }));
        assert_eq!(judge.judge(seen(4, Some(125), None)), None);
        assert_eq!(judge.judge(seen(5, Some(100), None)), None);
        assert_eq!(Judge::new(0, 200).judge(seen(0, Some(0), None)), None, "no reserve, no watch");
    }

    #[test]
    fn a_stuck_disk_is_not_well_between_two_slow_syncs() {
        let mut judge = Judge::new(0, 500);
        assert_eq!(judge.judge(seen(1_000, None, Some(1_999))), None);
        assert!(matches!(judge.judge(seen(1_001, None, Some(2_000))), Some(Unfit::Stuck { ms: 2_000, .. })));
        assert!(matches!(judge.judge(seen(4_000, None, Some(4_999))), Some(Unfit::Stuck { ms: 4_999, .. })));
        // The next sync has just begun.
        assert!(judge.judge(seen(4_100, None, Some(1))).is_some());
        assert!(judge.judge(seen(6_099, None, Some(2_000))).is_some());
        assert!(judge.judge(seen(10_098, None, None)).is_some());
        assert_eq!(judge.judge(seen(10_099, None, None)), None);
    }

    #[test]
    fn the_limit_follows_the_election_time_out_and_has_a_floor() {
        assert_eq!(Judge::new(0, 50).stuck_after_ms, STUCK_MS_MIN);
        assert_eq!(Judge::new(0, 1_000).stuck_after_ms, 4_000);
    }

    #[test]
    fn a_stuck_state_counts_like_a_stuck_log_and_before_a_full_disk() {
        let mut judge = Judge::new(100, 200);
        let waits = Waits { log_ms: Some(3), state_ms: Some(1_500) };
        let unfit = judge.judge(DiskSample { now_ms: 0, free: Some(1), waits });
        assert_eq!(unfit, Some(Unfit::Stuck { what: "the state", ms: 1_500 }));
    }
}
