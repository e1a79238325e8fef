//! Paces the audit, which searches a running backend's files between saves for changes that were missed.

use std::time::{Duration, Instant};

/// The audit, which searches for missed file changes, may run for 1/`SHARE` of the elapsed time.
const SHARE: u32 = 2_000;
/// Bounds on how long the audit runs at a time. They are short because a requested save may have to wait.
const SLICE_MIN: Duration = Duration::from_millis(2);
const SLICE_MAX: Duration = Duration::from_millis(20);
/// The pause after the audit has checked all files for missed changes.
const AUDIT_PAUSE: Duration = Duration::from_secs(3_600);

pub(super) struct Auditor {
    /// When the audit last ran, or its pause ends. Its next run may last 1/[`SHARE`] of the time since then.
    since: Instant,
}

impl Auditor {
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now }
    }

    /// Returns how long the audit may run now, or `None` if its time budget is still below [`SLICE_MIN`].
    pub(super) fn take_slice(&mut self, now: Instant) -> Option<Duration> {
        let slice = Some(now.saturating_duration_since(self.since) / SHARE).filter(|it| *it >= SLICE_MIN)?;
        self.since = now;
        Some(slice.min(SLICE_MAX))
    }

    pub(super) fn rest(&mut self, now: Instant) {
        self.since = now + AUDIT_PAUSE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_passes_get_no_more_than_the_share_and_none_during_the_rest() {
        let start = Instant::now();
        let mut auditor = Auditor::new(start);
        let mut passes = (1..=4_000).map(|pass| start + pass * Duration::from_millis(10));
        assert_eq!(
            passes.clone().filter_map(|now| auditor.take_slice(now)).sum::<Duration>(),
            10 * SLICE_MIN
        );
        auditor.rest(start);
        assert_eq!(passes.find_map(|now| auditor.take_slice(now)), None);
        assert_eq!(auditor.take_slice(start + 2 * AUDIT_PAUSE), Some(SLICE_MAX));
    }
}
