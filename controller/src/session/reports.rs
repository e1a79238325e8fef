//! The drone's reports of its backends' states.
//!
//! A drone resends a report until it is acknowledged. Duplicates of a pending report are dropped.

use super::drone::Drone;
use super::renewals::Answers;
use crate::app::App;
use crate::proposals::batcher::Urgency;
use crate::wakeups::{Topic, Wakeups};
use crate::websocket::End;
use holdfast_api::drone::{BackendEvent, BackendReport, MessageToDrone};
use holdfast_api::{BackendState, BackendStatus};
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::BackendReads;
use holdfast_state::drones::{FromDrone, REPORTS_PER_ENTRY_MAX, ReportStates, StateReport};
use holdfast_state::entry::{Outcome, ReportOutcome};
use holdfast_types::{DroneId, FencingToken};
use std::collections::{HashSet, VecDeque};
use std::time::Duration;

/// Capacity of the queue of reports. A report that does not fit is dropped, and the drone resends it.
const QUEUED_MAX: usize = 8192;

#[derive(Default)]
pub struct Reports {
    queue: VecDeque<BackendReport>,
    /// Event ids of the reports that are queued or in flight.
    unanswered: HashSet<i64>,
    pub is_in_flight: bool,
}

pub struct Proposed {
    batch: Vec<BackendReport>,
    answer: Result<Outcome, ProposeError>,
}

impl Reports {
    pub fn push(&mut self, report: BackendReport) {
        if self.queue.len() < QUEUED_MAX && self.unanswered.insert(report.event.event_id) {
            self.queue.push_back(report);
        }
    }

    /// Starts proposing the queued reports, unless a proposal is in flight or the outbox is busy.
    pub fn next(&mut self, drone: &Drone) -> Option<impl Future<Output = Proposed> + Send + use<>> {
        if self.is_in_flight || self.queue.is_empty() || drone.outbox.is_busy() {
            return None;
        }
        Some(propose(drone.app.clone(), drone.id, drone.session.clone(), self.take()))
    }

    fn take(&mut self) -> Vec<BackendReport> {
        self.is_in_flight = true;
        let mut states = 0;
        let fitting = self.queue.iter().take_while(|report| {
            states += report.state_count();
            states <= REPORTS_PER_ENTRY_MAX
        });
        let count = fitting.count();
        self.queue.drain(..count).collect()
    }

    /// Marks `batch` as not pending, so that a resent report is accepted.
    fn forget(&mut self, batch: &[BackendReport]) {
        self.is_in_flight = false;
        for report in batch {
            self.unanswered.remove(&report.event.event_id);
        }
    }

    /// Acknowledges the reports. Returns the drone's backends that hold no key.
    pub fn finish(&mut self, proposed: Proposed, drone: &mut Drone) -> Result<Vec<String>, End> {
        self.forget(&proposed.batch);
        let Some(outcomes) = drone.recorded::<Vec<ReportOutcome>>("a report", proposed.answer)? else {
            return Ok(Vec::new());
        };
        for (event, outcome) in with_outcomes(&proposed.batch, &outcomes) {
            if *outcome == ReportOutcome::Recorded {
                measure(&drone.app, event);
            }
        }
        let answers = answers(&proposed.batch, &outcomes);
        for message in &answers.messages {
            drone.send(message)?;
        }
        Ok(answers.unheld)
    }
}

fn measure(app: &App, event: &BackendEvent) {
    app.metrics.reported(&event.state);
    if event.state.status() != BackendStatus::Ready {
        return;
    }
    let local = app.store.local();
    if let Ok(Some(backend)) = local.view.backend(&event.backend_id)
        && let Some((scheduled_at_ms, _)) = backend.history.first()
    {
        app.metrics.ready(Duration::from_millis(local.now_ms.saturating_sub(*scheduled_at_ms)));
    }
}

/// Flattens `batch` to its states. A backend's states stay adjacent, so that its record is written once.
pub fn reports(batch: &[BackendReport]) -> Vec<StateReport> {
    let mut all = Vec::with_capacity(batch.iter().map(BackendReport::state_count).sum());
    for report in batch {
        all.extend(report.states().map(|state| StateReport {
            backend_id: report.event.backend_id.clone(),
            state: state.clone(),
            token: report.event.token.map(FencingToken),
        }));
    }
    all
}

/// Pairs each report's latest state with its outcome. `outcomes` has one entry per state.
fn with_outcomes<'a>(
    batch: &'a [BackendReport],
    outcomes: &'a [ReportOutcome],
) -> impl Iterator<Item = (&'a BackendEvent, &'a ReportOutcome)> {
    let mut outcomes = outcomes.iter();
    batch.iter().map_while(move |report| Some((&report.event, outcomes.nth(report.earlier.len())?)))
}

/// Builds the acknowledgements for `batch`, and lists the backends that must be terminated.
pub fn answers(batch: &[BackendReport], outcomes: &[ReportOutcome]) -> Answers {
    let mut answers = Answers::default();
    for (event, outcome) in with_outcomes(batch, outcomes) {
        answers.messages.push(MessageToDrone::AckEvent { event_id: event.event_id });
        if matches!(outcome, ReportOutcome::Recorded | ReportOutcome::Old) {
            continue;
        }
        let status = event.state.status();
        // Do not log late reports of termination, of which an overload causes hundreds of thousands.
        if *outcome != ReportOutcome::Ended || status < BackendStatus::Terminating {
            tracing::warn!(backend = %event.backend_id, %status, ?outcome, "the drone reported a backend that must not run");
        }
        if outcome.is_foreign() && status != BackendStatus::Terminated {
            answers.unheld.push(event.backend_id.clone());
        }
    }
    answers
}

/// Records backends' states in order. Retries are safe, since a backend's status only moves forward.
async fn propose(app: App, drone_id: DroneId, session: String, batch: Vec<BackendReport>) -> Proposed {
    let command = || {
        FromDrone::ReportStates(ReportStates { drone_id, session: session.clone(), reports: reports(&batch) })
    };
    let urgency = if is_urgent(&app.wakeups, &batch) { Urgency::Now } else { Urgency::MayLinger };
    let answer = app.proposals.batcher.propose(command, urgency).await;
    Proposed { batch, answer }
}

/// Returns true if `batch` should be proposed without waiting for more: the drone has already delayed a
/// report, a backend has terminated (which frees its key), or a task is waiting for a backend's state.
fn is_urgent(wakeups: &Wakeups, batch: &[BackendReport]) -> bool {
    batch.iter().any(|BackendReport { event, held_ms, .. }| {
        *held_ms > 0
            || matches!(event.state, BackendState::Terminated { .. })
            || wakeups.is_awaited(&Topic::Backend(event.backend_id.clone()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(event_id: i64, backend_id: &str, state: BackendState) -> BackendReport {
        BackendEvent { event_id, backend_id: backend_id.into(), state, timestamp: 0, token: Some(1) }.into()
    }

    /// A report of three states.
    fn started(event_id: i64, backend_id: &str) -> BackendReport {
        let waiting = BackendState::Waiting { address: "127.0.0.1:1".parse().unwrap() };
        let earlier = vec![BackendState::Loading, BackendState::Starting];
        BackendReport { earlier, ..report(event_id, backend_id, waiting) }
    }

    #[test]
    fn a_report_of_several_states_gets_one_answer_by_its_latest_state() {
        use ReportOutcome::{NotHolder, Recorded};
        let batch = [started(1, "a"), report(2, "b", BackendState::Loading), started(3, "c")];
        let states = reports(&batch);
        let states: Vec<_> =
            states.iter().map(|it| format!("{} {}", it.backend_id, it.state.status())).collect();
        assert_eq!(states[..5], ["a loading", "a starting", "a waiting", "b loading", "c loading"]);
        let answered =
            answers(&batch, &[Recorded, Recorded, Recorded, NotHolder, Recorded, Recorded, Recorded]);
        assert_eq!(answered.messages, [1, 2, 3].map(|event_id| MessageToDrone::AckEvent { event_id }));
        assert_eq!(answered.unheld, ["b"]);
        // The outcome for a session that was replaced.
        assert!(answers(&batch, &[]).messages.is_empty());
    }

    #[test]
    fn an_entry_is_bounded_by_its_states_and_splits_no_report() {
        let mut queued = Reports::default();
        (0..1000).for_each(|event_id| queued.push(started(event_id, "b")));
        assert_eq!(reports(&queued.take()).len(), REPORTS_PER_ENTRY_MAX / 3 * 3);
    }

    #[test]
    fn a_report_that_has_waited_at_the_drone_does_not_linger() {
        for (held_ms, expected) in [(0, false), (50, true)] {
            let report = BackendReport { held_ms, ..report(1, "b", BackendState::Loading) };
            assert_eq!(is_urgent(&Wakeups::default(), &[report]), expected);
        }
    }

    #[test]
    fn repeated_reports_are_proposed_once_and_in_their_order() {
        let event = |event_id| report(event_id, "b", BackendState::Loading);
        let ids = |batch: &[BackendReport]| batch.iter().map(|it| it.event.event_id).collect::<Vec<_>>();
        let mut reports = Reports::default();
        [1, 2, 1, 2].into_iter().for_each(|id| reports.push(event(id)));
        let in_flight = reports.take();
        assert_eq!(ids(&in_flight), [1, 2]);
        [1, 2, 3, 1, 2, 3, 4].into_iter().for_each(|id| reports.push(event(id)));
        reports.forget(&in_flight);
        // Its acknowledgement may not have been sent.
        reports.push(event(1));
        assert_eq!(ids(&reports.take()), [3, 4, 1]);
    }

    #[test]
    fn a_report_is_urgent_if_it_ends_a_backend_or_someone_waits_for_one() {
        let wakeups = Wakeups::default();
        let event = |backend_id: &str, state| report(1, backend_id, state);
        let terminated = BackendState::Terminated {
            last_status: BackendStatus::Ready,
            termination: None,
            reason: None,
            exit_code: Some(0),
            signal: None,
            message: None,
        };
        let loading = [event("a", BackendState::Loading), event("b", BackendState::Starting)];
        assert!(!is_urgent(&wakeups, &loading));
        assert!(is_urgent(&wakeups, &[event("a", BackendState::Loading), event("b", terminated)]));
        let subscription = wakeups.subscribe(Topic::Backend("b".into()));
        assert!(is_urgent(&wakeups, &loading));
        assert!(!is_urgent(&wakeups, &loading[..1]));
        drop(subscription);
        assert!(!is_urgent(&wakeups, &loading));
    }
}
