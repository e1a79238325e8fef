//! Delays the drone's exit for a reload until every starting backend has been handed to its guard.
//!
//! The drone process that runs after the reload can adopt only a backend that has a guard. It cannot finish a
//! start: the journal lacks the executable, and the controllers delete a spawn at the backend's first report.
//! The old process serves as usual while it waits.

use super::{Agent, Backend, Phase, RETRY_MS};
use holdfast_api::BackendStatus;
use std::collections::BTreeMap;
use tracing::{info, warn};

/// How long a reload waits for starting backends. Below the five minutes that `holdfast upgrade` allows.
pub(super) const RELOAD_MS_MAX: i64 = 240_000;
/// A backend's start counts as slow once a reload has waited this long for it.
pub(super) const QUICK_START_MS: i64 = 5_000;
/// A reloading drone leaves a spawn to its next process only if more than this remains to the soft deadline.
const DEFERRED_LEASE_MS_MIN: i64 = 3 * QUICK_START_MS;

/// A reload that waits for starting backends. All times are drone time.
#[derive(Debug)]
pub(super) struct PendingReload {
    /// The backends that are starting, each with the time at which the wait for it began.
    starts: BTreeMap<String, i64>,
    /// When the drone exits even if backends are still starting.
    leave_at: i64,
    pub(super) check_at: i64,
}

impl PendingReload {
    /// Returns true if a new spawn should be left for the controller to resend after the reload, so that new
    /// starts cannot postpone it forever. Returns false while a slow start delays the reload anyway.
    pub(super) fn defers(&self, soft_terminate_at: i64, now: i64) -> bool {
        soft_terminate_at.saturating_sub(now) > DEFERRED_LEASE_MS_MIN
            && self.starts.values().all(|since| now - since < QUICK_START_MS)
    }

    pub(super) fn add_start(&mut self, id: &str, now: i64) {
        self.starts.insert(id.to_owned(), now);
    }
}

/// Returns true if a reload that has waited `waited_ms` for this backend must keep waiting.
fn delays_reload(backend: &Backend, waited_ms: i64) -> bool {
    match backend.phase {
        // The spawn is being written to disk, which may hang, so wait only briefly. If the write fails, the
        // spawn is resent after the reload.
        Phase::Preparing { .. } => waited_ms < QUICK_START_MS,
        Phase::Watched => {
            backend.latest.as_ref().is_some_and(|state| state.status() < BackendStatus::Waiting)
        }
        _ => false,
    }
}

impl Agent {
    /// Begins the exit for a reload. Repeats are ignored, since `holdfast-renew` retries its reloads.
    pub(super) fn begin_reload(&mut self, now: i64) {
        if self.reload.is_some() {
            return;
        }
        let starting = self.backends.iter().filter(|(_, backend)| delays_reload(backend, 0));
        let starts: BTreeMap<String, i64> = starting.map(|(id, _)| (id.clone(), now)).collect();
        if !starts.is_empty() {
            info!(starts = starts.len(), "the reload waits for backends that are starting");
        }
        let leave_at = if self.stopping.is_some() { now } else { now.saturating_add(RELOAD_MS_MAX) };
        self.reload = Some(PendingReload { starts, leave_at, check_at: now });
    }

    /// Lets the drone exit once a pending reload has no start left to wait for, or has timed out.
    pub(super) fn continue_reload(&mut self, now: i64) {
        let Some(reload) = &mut self.reload else { return };
        reload
            .starts
            .retain(|id, since| self.backends.get(id).is_some_and(|it| delays_reload(it, now - *since)));
        if !reload.starts.is_empty() {
            if now < reload.leave_at {
                reload.check_at = now.saturating_add(RETRY_MS);
                return;
            }
            warn!(
                starts = reload.starts.len(),
                "the reload has timed out: backends that are still starting are lost"
            );
        }
        info!(backends = self.alive, "leaving the backends to their guards and the next drone");
        self.backends.iter().for_each(|(id, _)| self.outbox.release(id, now));
        self.reload = None;
        self.left = true;
    }

    /// Returns true if the drone is exiting for a reload and leaves its backends running.
    pub fn exits_for_reload(&self) -> bool {
        self.left
    }
}
