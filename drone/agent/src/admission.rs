//! Decides which spawns (a controller's orders to start a backend) a drone accepts. Does no IO.
//!
//! Invariants:
//!
//! 1. A drone process starts a backend id at most once, although a lagging controller may resend the spawn.
//!    The id is remembered until the spawn's `soft_terminate_at`, even if the backend has ended. After that,
//!    a duplicate is refused because its deadline has passed or the backend's directory exists. A spawn that
//!    failed without leaving a directory is remembered longer, until any duplicate is past its deadline.
//! 2. A spawn is not started after its `soft_terminate_at`, or with deadlines from another process's clock.
//! 3. Only a spawn with deadlines from this process's clock may be reported as ended. An earlier process may
//!    have started any other, which would still run under its guard.
//! 4. A backend is not started if its termination was requested first. That happens when a spawn is deferred
//!    and resent after the termination was acknowledged.
//! 5. A spawn that cannot be remembered is neither started nor reported. Reporting it as ended would free its
//!    key, although a duplicate could still be started.

use crate::tables::{Schedule, Table};
use holdfast_api::lease::EXPIRY_MS_MAX;
use holdfast_api::{Deadlines, LeaseConfig, TerminationReason};

/// Limit on a drone's running or remembered backends, and separately on terminations that precede a spawn.
pub const BACKENDS_MAX: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Start the backend. Its id is now remembered.
    Start,
    /// The spawn is a duplicate, so change nothing.
    Repeated,
    /// The soft deadline has passed, so report that the backend was not started.
    TooLate,
    /// The deadlines may be from an earlier drone process, which may have started the backend. Start nothing
    /// and report nothing, so that the key expires.
    NotOurTime,
    /// Termination was requested before the spawn, so report that the backend was not started.
    Ended(TerminationReason),
    /// [`BACKENDS_MAX`] is reached, so neither report nor acknowledge the spawn. The controller resends it.
    Full,
}

/// Remembers accepted backend ids for as long as duplicate spawns can arrive.
#[derive(Debug, Default)]
pub struct Admission {
    /// The `soft_terminate_at` of each accepted backend's spawn.
    accepted: Table<String, i64>,
    /// When to forget the id of each finished backend.
    forget_at: Schedule<String>,
    /// The reason of each termination that was requested before its backend's spawn arrived.
    ended: Table<String, TerminationReason>,
    ended_until: Schedule<String>,
}

impl Admission {
    /// Decides whether to start a spawn, and if so remembers its id. `lease` is its key's lease timing.
    pub fn judge(
        &mut self,
        backend: &str,
        deadlines: Deadlines,
        lease: Option<LeaseConfig>,
        now_ms: i64,
    ) -> Verdict {
        if self.accepted.contains(backend) {
            return Verdict::Repeated;
        }
        if !has_valid_deadlines(deadlines, lease, now_ms) {
            return Verdict::NotOurTime;
        }
        if now_ms >= deadlines.soft_terminate_at {
            return Verdict::TooLate;
        }
        if let Some(reason) = self.ended.get(backend) {
            return Verdict::Ended(*reason);
        }
        if self.accepted.len() >= BACKENDS_MAX {
            return Verdict::Full;
        }
        self.accepted.insert(backend.to_owned(), deadlines.soft_terminate_at);
        Verdict::Start
    }

    /// Remembers the termination of an unknown backend for as long as its spawn could still be started.
    /// Returns false if the table is full.
    #[must_use]
    pub fn remember_early_end(
        &mut self,
        backend: &str,
        reason: TerminationReason,
        lease: Option<LeaseConfig>,
        now_ms: i64,
    ) -> bool {
        if self.accepted.contains(backend) {
            return true;
        }
        if !self.ended.contains(backend) {
            if self.ended.len() >= BACKENDS_MAX {
                return false;
            }
            self.ended.insert(backend.to_owned(), reason);
        }
        self.ended_until.set(&backend.to_owned(), Some(latest_soft_terminate_at(lease, now_ms)));
        true
    }

    /// Returns true if this process or an earlier one is remembered to have accepted the backend's spawn.
    pub fn has_accepted(&self, backend: &str) -> bool {
        self.accepted.contains(backend)
    }

    /// Remembers a failed spawn's id until no duplicate can start, since it may have left no trace on disk.
    pub fn gave_up(&mut self, backend: &str, lease: Option<LeaseConfig>, now_ms: i64) {
        self.accepted.insert(backend.to_owned(), latest_soft_terminate_at(lease, now_ms));
    }

    /// Remembers an earlier process's backend, whose spawn may be resent until `soft_terminate_at`.
    pub fn adopted(&mut self, backend: &str, soft_terminate_at: i64) {
        self.accepted.insert(backend.to_owned(), soft_terminate_at);
    }

    /// Schedules the id of a backend whose end is acknowledged to be forgotten at its soft deadline.
    pub fn finished(&mut self, backend: &str) {
        if let Some(until) = self.accepted.get(backend) {
            self.forget_at.set(&backend.to_owned(), Some(*until));
        }
    }

    pub fn tidy(&mut self, now_ms: i64) {
        while let Some(backend) = self.forget_at.pop_due(now_ms) {
            self.accepted.remove(&backend);
        }
        while let Some(backend) = self.ended_until.pop_due(now_ms) {
            self.ended.remove(&backend);
        }
    }

    #[cfg(test)]
    pub(crate) fn sizes(&self) -> (usize, usize) {
        (self.accepted.len(), self.ended.len())
    }
}

/// Returns true if the deadlines are in order, and imply that the key was acquired no later than `now_ms`.
/// There is no lower bound, since the key of a resent spawn may have been acquired before this process began.
fn has_valid_deadlines(deadlines: Deadlines, lease: Option<LeaseConfig>, now_ms: i64) -> bool {
    let acquired_at =
        |lease: LeaseConfig| deadlines.hard_terminate_at.saturating_sub_unsigned(lease.hard_terminate_ms);
    deadlines.renew_at < deadlines.soft_terminate_at
        && deadlines.soft_terminate_at < deadlines.hard_terminate_at
        && lease.is_none_or(|lease| acquired_at(lease) <= now_ms)
}

/// Returns the latest soft deadline that a spawn can have if its key was acquired by `now_ms`.
fn latest_soft_terminate_at(lease: Option<LeaseConfig>, now_ms: i64) -> i64 {
    now_ms.saturating_add_unsigned(lease.map_or(EXPIRY_MS_MAX, |lease| lease.soft_terminate_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease() -> LeaseConfig {
        LeaseConfig::default()
    }

    #[test]
    fn a_repeated_spawn_is_known_even_after_the_backend_has_ended() {
        let mut admission = Admission::default();
        let deadlines = lease().deadlines(1_000);
        assert_eq!(admission.judge("ba", deadlines, Some(lease()), 2_000), Verdict::Start);
        assert_eq!(admission.judge("ba", deadlines, Some(lease()), 2_001), Verdict::Repeated);
        admission.finished("ba");
        admission.tidy(40_999);
        assert_eq!(admission.judge("ba", deadlines, Some(lease()), 40_999), Verdict::Repeated);
        admission.tidy(41_000);
        assert_eq!(admission.judge("ba", deadlines, Some(lease()), 41_000), Verdict::TooLate);
        assert!(admission.accepted.is_empty());
    }

    #[test]
    fn a_running_backend_is_remembered_past_the_first_deadline() {
        let mut admission = Admission::default();
        admission.judge("ba", lease().deadlines(0), None, 0);
        admission.tidy(1_000_000);
        assert_eq!(admission.judge("ba", lease().deadlines(0), None, 1_000_000), Verdict::Repeated);
    }

    #[test]
    fn a_backend_that_was_to_end_before_its_spawn_was_taken_is_not_started() {
        let mut admission = Admission::default();
        let deadlines = lease().deadlines(1_000);
        let reason = TerminationReason::External;
        assert!(admission.remember_early_end("ba", reason, Some(lease()), 2_000));
        let verdict =
            |admission: &mut Admission, now_ms| admission.judge("ba", deadlines, Some(lease()), now_ms);
        assert_eq!(verdict(&mut admission, 2_001), Verdict::Ended(reason));
        admission.tidy(40_999);
        assert_eq!(verdict(&mut admission, 40_999), Verdict::Ended(reason), "it is still in time");
        admission.tidy(42_000);
        assert!(admission.ended.is_empty());
        assert_eq!(verdict(&mut admission, 42_000), Verdict::TooLate);
        // One of another process's time is left alone all the same.
        assert!(admission.remember_early_end("bb", reason, Some(lease()), 50_000));
        let deadlines = lease().deadlines(50_001);
        assert_eq!(admission.judge("bb", deadlines, Some(lease()), 50_000), Verdict::NotOurTime);
        // What is here ends by itself.
        assert_eq!(admission.judge("bc", lease().deadlines(50_000), None, 50_000), Verdict::Start);
        assert!(admission.remember_early_end("bc", reason, None, 50_001));
        assert!(!admission.ended.contains("bc"));
    }

    #[test]
    fn a_spawn_may_have_been_acquired_at_any_time_in_the_past() {
        let mut admission = Admission::default();
        let mut judge = |backend: &str, base, now_ms| {
            admission.judge(backend, lease().deadlines(base), Some(lease()), now_ms)
        };
        assert_eq!(judge("ba", 1_000, 6_000), Verdict::Start);
        assert_eq!(judge("bb", 6_001, 6_000), Verdict::NotOurTime, "no acquisition lies ahead");
        assert_eq!(judge("bc", 1_000, 41_000), Verdict::TooLate);
        assert_eq!(judge("bd", 1_000, 51_000), Verdict::TooLate, "after its hard deadline too");
    }

    #[test]
    fn the_number_of_ends_that_came_first_is_bounded() {
        let mut admission = Admission::default();
        let mut end =
            |n: usize| admission.remember_early_end(&format!("ba-{n}"), TerminationReason::External, None, 1);
        assert!((0..BACKENDS_MAX).all(&mut end));
        assert!(!end(BACKENDS_MAX));
        assert!(end(0), "known already");
    }

    #[test]
    fn the_number_of_backends_is_bounded() {
        let mut admission = Admission::default();
        for i in 0..BACKENDS_MAX {
            assert_eq!(admission.judge(&format!("ba-{i}"), lease().deadlines(0), None, 1), Verdict::Start);
        }
        assert_eq!(admission.judge("one-more", lease().deadlines(0), None, 1), Verdict::Full);
    }
}
