//! Detects stalled guards. A key is renewed only until the hard deadline that its guard has acknowledged. A
//! guard that misses that deadline, or the end of a grace period, is killed with its backend.

use super::{Agent, End, Phase};
use holdfast_api::{TerminationKind, TerminationReason};
use tracing::warn;

/// How long to wait for a late guard. The time counts from when the drone notices, because after a pause of
/// the drone itself the guard's response may still be unread.
pub(super) const GUARD_TIMEOUT_MS: i64 = 1_000;

impl Agent {
    /// Records that a backend's guard has acknowledged the hard deadline `until`, in drone time.
    pub(super) fn guarded(&mut self, id: &str, until: i64, now: i64) {
        if let Some(backend) = self.backends.get_mut(id) {
            backend.guarded_until = backend.guarded_until.max(until);
        }
        self.await_guard(id, now);
    }

    /// Returns true if the guard's acknowledged deadline has not passed, so that the key may be renewed.
    pub(super) fn is_guarded(&self, id: &str, now: i64) -> bool {
        self.backends.get(id).is_some_and(|backend| now < backend.guarded_until)
    }

    /// Sets a timer for the next deadline that the guard must meet, or kills the backend if it was missed.
    pub(super) fn await_guard(&mut self, id: &str, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        let (Phase::Watched, Some(desired)) = (&backend.phase, backend.desired) else { return };
        let due = match desired.end {
            None => backend.guarded_until,
            Some(TerminationKind::Soft) => backend.guarded_until.min(desired.kill_at),
            // A backend being killed needs no timer: it gets no renewals, and the runtime kills a slow guard.
            Some(TerminationKind::Hard) => return self.timers.set(&id.to_owned(), None),
        };
        backend.overdue_since = (now >= due).then(|| backend.overdue_since.unwrap_or(now));
        let at = backend.overdue_since.map_or(due, |since| since.saturating_add(GUARD_TIMEOUT_MS));
        if now < at {
            return self.timers.set(&id.to_owned(), Some(at));
        }
        warn!(backend = id, "the guard is unresponsive: killing guard and backend");
        let (kind, reason) = (TerminationKind::Hard, TerminationReason::KeyExpired);
        self.end(id, End { kind, reason, kill_at: now }, now);
    }
}
