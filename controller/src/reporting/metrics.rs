//! This controller's counters. `routes/cluster/metrics.rs` adds the values that are read at each scrape.
//!
//! Counting costs a few atomic operations. Label values are fixed: never names of keys, backends or callers.

use axum::http::StatusCode;
use holdfast_api::{AccessRole, ApiErrorKind, BackendState, BackendStatus, TerminationReason};
use holdfast_keys::RenewOutcome;
use holdfast_state::log::Command;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Upper bounds of all histograms' buckets, in seconds. A connect can wait for minutes.
const BUCKETS_S: [f64; 16] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0];

type Label = [(&'static str, &'static str); 1];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answer {
    /// The role of the caller's access token, or `none`.
    role: &'static str,
    status: u16,
}

#[derive(Debug, Clone)]
pub struct Metrics {
    answers: Family<Answer, Counter>,
    refusals: Family<[(&'static str, String); 1], Counter>,
    connects: Family<Label, Histogram>,
    proposals: Family<Label, Histogram>,
    acquisitions: Family<Label, Counter>,
    renewals: Family<Label, Counter>,
    lost_locks: Counter,
    ready_after: Histogram,
    failed_starts: Family<Label, Counter>,
    pub queued_commands: Gauge,
    /// Held while a scrape reads the state, so that only one does at a time.
    pub reading_state: Arc<Mutex<()>>,
}

fn times() -> Histogram {
    Histogram::new(BUCKETS_S)
}

/// Initialises the counters for these label values to 0, or Prometheus would miss their first increase.
fn counters<V, const N: usize>(label: &'static str, values: [V; N]) -> Family<[(&'static str, V); 1], Counter>
where
    V: Clone + Eq + Hash,
{
    let family = Family::default();
    for value in values {
        drop(family.get_or_create(&[(label, value)]));
    }
    family
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            answers: Family::default(),
            // Initialise `Overloaded` to zero, because an alert depends on its first increase.
            refusals: counters("code", [code(ApiErrorKind::Overloaded)]),
            connects: Family::new_with_constructor(times),
            proposals: Family::new_with_constructor(times),
            acquisitions: counters("holder", ["backend", "program"]),
            renewals: counters("outcome", ["renewed", "prevented", "not_holder", "unknown"]),
            lost_locks: Counter::default(),
            ready_after: times(),
            failed_starts: counters("cause", ["exit", "signal", "timeout", "drone"]),
            queued_commands: Gauge::default(),
            reading_state: Arc::default(),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum HolderKind {
    Backend,
    Program,
}

impl Metrics {
    pub fn answered(&self, role: Option<AccessRole>, status: StatusCode, refusal: Option<ApiErrorKind>) {
        let role = role.map_or("none", AccessRole::as_str);
        self.answers.get_or_create(&Answer { role, status: status.as_u16() }).inc();
        if let Some(kind) = refusal {
            self.refused(kind);
        }
    }

    pub fn refused(&self, kind: ApiErrorKind) {
        self.refusals.get_or_create(&[("code", code(kind))]).inc();
    }

    /// Records a connect's latency. `spawned` is whether it started a backend, or `None` if it failed.
    pub fn connected(&self, spawned: Option<bool>, after: Duration) {
        let result = match spawned {
            Some(true) => "started",
            Some(false) => "found",
            None => "refused",
        };
        self.connects.get_or_create(&[("result", result)]).observe(after.as_secs_f64());
    }

    pub fn committed(&self, command: &'static str, after: Duration) {
        self.proposals.get_or_create(&[("command", command)]).observe(after.as_secs_f64());
    }

    pub fn acquired(&self, by: HolderKind) {
        let holder = match by {
            HolderKind::Backend => "backend",
            HolderKind::Program => "program",
        };
        self.acquisitions.get_or_create(&[("holder", holder)]).inc();
    }

    pub fn renewed(&self, outcomes: &[RenewOutcome]) {
        let name = |outcome: &RenewOutcome| match outcome {
            RenewOutcome::Renewed | RenewOutcome::RenewedFor(_) => "renewed",
            RenewOutcome::Prevented | RenewOutcome::Stopped => "prevented",
            RenewOutcome::NotHolder => "not_holder",
            RenewOutcome::Unknown => "unknown",
        };
        for run in outcomes.chunk_by(|a, b| name(a) == name(b)) {
            self.renewals.get_or_create(&[("outcome", name(&run[0]))]).inc_by(run.len() as u64);
        }
    }

    pub fn lock_lost(&self) {
        self.lost_locks.inc();
    }

    /// Records a backend's time from acquiring its key to being ready.
    pub fn ready(&self, after: Duration) {
        self.ready_after.observe(after.as_secs_f64());
    }

    pub fn reported(&self, state: &BackendState) {
        if let Some(cause) = start_failure(state) {
            self.failed_starts.get_or_create(&[("cause", cause)]).inc();
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register("requests", "Answered requests, and calls of batches", self.answers.clone());
        registry.register("refusals", "Refused requests, by the code of the error", self.refusals.clone());
        registry.register(
            "connect_seconds",
            "Time of connects, the wait for a key or a drone included",
            self.connects.clone(),
        );
        registry.register(
            "commit_seconds",
            "Time of proposals until they are committed and applied",
            self.proposals.clone(),
        );
        registry.register("acquisitions", "Keys that were acquired here", self.acquisitions.clone());
        registry.register(
            "renewals",
            "Keys of backends and locks whose renewal was answered here",
            self.renewals.clone(),
        );
        registry.register(
            "locks_lost",
            "Locks that were given back here because their holder could not renew them in time",
            self.lost_locks.clone(),
        );
        registry.register(
            "backend_ready_seconds",
            "Time from the acquisition of a key until its backend is ready",
            self.ready_after.clone(),
        );
        registry.register(
            "backend_failed_starts",
            "Backends that ended before they were ready, and were not asked to",
            self.failed_starts.clone(),
        );
        registry.register(
            "queued_commands",
            "Renewals, reports and acknowledgements of drones that wait for a log entry",
            self.queued_commands.clone(),
        );
    }
}

fn code(kind: ApiErrorKind) -> String {
    format!("{kind:?}")
}

/// Returns the metric label for a command. Only frequent kinds have their own.
pub fn command_kind(command: &Command) -> &'static str {
    match command {
        _ if command.acquires() => "acquire",
        Command::Batch(_) => "batch",
        Command::Heartbeats(_) => "heartbeats",
        _ => "other",
    }
}

/// Returns the cause label if a backend terminated unasked before it was ready.
fn start_failure(state: &BackendState) -> Option<&'static str> {
    let BackendState::Terminated { last_status, termination, reason, signal, .. } = state else {
        return None;
    };
    match reason {
        _ if *last_status >= BackendStatus::Ready => None,
        Some(TerminationReason::StartupTimeout) => Some("timeout"),
        Some(TerminationReason::InternalError) => Some("drone"),
        None if termination.is_none() => Some(if signal.is_some() { "signal" } else { "exit" }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::TerminationKind;

    #[test]
    fn a_renewal_counts_whatever_its_ttl() {
        use RenewOutcome::{Prevented, Renewed, RenewedFor};
        let metrics = Metrics::default();
        metrics.renewed(&[Renewed, RenewedFor(6_000), Prevented, RenewedFor(600_000)]);
        let count = |name| metrics.renewals.get_or_create(&[("outcome", name)]).get();
        assert_eq!(["renewed", "prevented", "unknown"].map(count), [3, 1, 0]);
    }

    #[test]
    fn a_failed_start_has_a_cause_and_a_requested_end_is_none() {
        let ended = |last_status, termination, reason, signal| BackendState::Terminated {
            last_status,
            termination,
            reason,
            exit_code: None,
            signal,
            message: None,
        };
        let soft = Some(TerminationKind::Soft);
        for (state, cause) in [
            (ended(BackendStatus::Starting, None, None, None), Some("exit")),
            (ended(BackendStatus::Waiting, None, None, Some(9)), Some("signal")),
            (
                ended(BackendStatus::Loading, None, Some(TerminationReason::InternalError), None),
                Some("drone"),
            ),
            (
                ended(BackendStatus::Waiting, soft, Some(TerminationReason::StartupTimeout), None),
                Some("timeout"),
            ),
            (ended(BackendStatus::Waiting, soft, Some(TerminationReason::External), None), None),
            (ended(BackendStatus::Ready, None, None, None), None),
            (BackendState::Loading, None),
        ] {
            assert_eq!(start_failure(&state), cause, "{state:?}");
        }
    }
}
