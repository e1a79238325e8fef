//! Request draining: a planned termination lets the backend finish its open requests before it gets SIGTERM.
//!
//! The backend is reported as `terminating` at once, so proxies hold new requests and close their idle
//! connections. The order to the guard waits until the backend's port has no connections. The drone reads
//! that from the kernel's tables, so it needs no message from any proxy.
//!
//! The guard knows nothing of a drain, and enforces the lease's deadlines as always.

use super::{Agent, Effect};
use crate::backend_state::Changes;
use crate::tables::{Schedule, Table};
use holdfast_api::TerminationKind;
use std::collections::BTreeSet;
use tracing::info;

const POLL_MS: i64 = 50;
/// A drain ends after this long without a connection, which gives proxies time to learn of the termination.
const QUIET_MS: i64 = 200;
/// Maximum drain time on a stopping drone. It counts towards [`super::STOP_MS_MAX`].
const STOP_DRAIN_MS_MAX: i64 = 10_000;

/// One backend's drain, with times in drone time.
#[derive(Debug)]
struct Drain {
    until: i64,
    quiet_since: Option<i64>,
}

/// The backends that are reported as terminating, but whose guards have not been notified yet.
#[derive(Debug, Default)]
pub(super) struct Drains {
    backends: Table<String, Drain>,
    timeouts: Schedule<String>,
    is_polling: bool,
    polled_at: Option<i64>,
}

impl Drains {
    /// Returns when the backend's drain times out, or `None` if it is not draining.
    pub(super) fn until(&self, id: &str) -> Option<i64> {
        self.backends.get(id).map(|drain| drain.until)
    }

    /// Ends a drain, and returns true if the backend was draining.
    pub(super) fn remove(&mut self, id: &str) -> bool {
        self.timeouts.set(&id.to_owned(), None);
        self.backends.remove(id).is_some()
    }

    pub(super) fn next_wake(&self) -> Option<i64> {
        self.timeouts.next().into_iter().chain(self.next_poll()).min()
    }

    fn next_poll(&self) -> Option<i64> {
        let is_wanted = !self.is_polling && !self.backends.is_empty();
        is_wanted.then(|| self.polled_at.map_or(i64::MIN, |at| at.saturating_add(POLL_MS)))
    }
}

impl Agent {
    /// Delays SIGTERM so that open requests can finish, at most until `latest`. Never extends such a delay.
    pub(super) fn begin_drain(&mut self, id: &str, latest: i64, now: i64) {
        let Some(backend) = self.backends.get(id) else { return };
        let ms_max = if self.stopping.is_some() { STOP_DRAIN_MS_MAX } else { i64::MAX };
        let until = latest.min(now.saturating_add(backend.options.drain_ms().min(ms_max)));
        if now < until && backend.desired.is_some_and(|desired| desired.ready && desired.end.is_none()) {
            let drain =
                self.drains.backends.entry(id.to_owned()).or_insert(Drain { until, quiet_since: None });
            drain.until = drain.until.min(until);
            self.drains.timeouts.set(&id.to_owned(), Some(drain.until));
        }
    }

    /// Ends a backend's drain and orders its guard to send SIGTERM. The grace period begins now.
    pub(super) fn finish_drain(&mut self, id: &str, now: i64) {
        if self.drains.remove(id) {
            let kill_at = self.grace_until(id, now).min(self.stopping.map_or(i64::MAX, |stop| stop.kill_at));
            let changes = Changes { states: Vec::new(), end: Some(TerminationKind::Soft) };
            self.carry_out(id, changes, kill_at, now);
        }
    }

    pub(super) fn time_out_drains(&mut self, now: i64) {
        while let Some(id) = self.drains.timeouts.pop_due(now) {
            info!(backend = id, "drain timed out: connections may still be open after drain_seconds");
            self.finish_drain(&id, now);
        }
    }

    pub(super) fn poll_drains(&mut self, now: i64) {
        if self.drains.next_poll().is_some_and(|at| at <= now) {
            self.drains.is_polling = true;
            let ids = self.drains.backends.iter().map(|(id, _)| id);
            let targets =
                ids.filter_map(|id| Some((id.clone(), self.backends.get(id)?.effective_scan_target()?)));
            self.effects.push(Effect::PollDraining(targets.collect()));
        }
    }

    pub(super) fn drains_polled(&mut self, quiet: &BTreeSet<String>, now: i64) {
        self.drains.is_polling = false;
        self.drains.polled_at = Some(now);
        let mut drained = Vec::new();
        for (id, drain) in self.drains.backends.iter_mut() {
            // Keep draining until `terminating` is acknowledged, since proxies may still send requests.
            let is_reporting = self.session.is_some() && self.outbox.holds(id);
            if is_reporting || !quiet.contains(id) {
                drain.quiet_since = None;
            } else if now >= drain.quiet_since.get_or_insert(now).saturating_add(QUIET_MS) {
                drained.push(id.clone());
            }
        }
        for id in drained {
            self.finish_drain(&id, now);
        }
    }
}
