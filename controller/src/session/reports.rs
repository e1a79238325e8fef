//! The drone's reports of its backends' states.
//!
//! A drone repeats a report until it is acknowledged. A repetition of one that waits is dropped, so late
//! acknowledgements cause no further entries.

use super::deferral::DEFERRED_MAX;
use super::drone::Drone;
use super::renewals::Answers;
use crate::app::App;
use crate::proposals::batcher::Urgency;
use crate::wakeups::{Topic, Wakeups};
use crate::websocket::End;
use holdfast_api::drone::{BackendEvent, BackendReport, MessageToDrone};
use holdfast_api::{BackendState, BackendStatus, StartCause};
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::{BackendReads, BackendRecord};
use holdfast_state::drones::{FromDrone, REPORTS_PER_ENTRY_MAX, ReportStates, StateReport};
use holdfast_state::entry::{Outcome, ReportOutcome};
use holdfast_tables::StateError;
use std::collections::{HashSet, VecDeque};
use std::time::Duration;

/// Reports that wait for an entry. One that does not fit is not acknowledged, and the drone sends it again.
const QUEUED_MAX: usize = 8192;

#[derive(Default)]
pub struct Reports {
    queue: VecDeque<BackendReport>,
    /// Event ids of the reports that are queued or in flight.
    unanswered: HashSet<i64>,
    /// How many reports at the front of the queue were deferred.
    deferred: usize,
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

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether all queued reports can wait for a later one. If so, they count as deferred.
    pub fn defer(&mut self, drone: &Drone) -> Result<bool, StateError> {
        // This comes first, so that a drone that reports all states at once causes no reads.
        if self.queue.len() > DEFERRED_MAX || self.queue.iter().any(is_due) {
            return Ok(false);
        }
        for BackendReport { event, .. } in self.queue.iter().skip(self.deferred) {
            let backend = drone.app.store.local().view.backend(&event.backend_id)?;
            let own = backend.filter(|it| it.drone.id == drone.id && it.drone.data_id == drone.data_id);
            if !own.is_some_and(|backend| can_wait(event, &backend)) {
                return Ok(false);
            }
        }
        self.deferred = self.queue.len();
        Ok(true)
    }

    /// The next proposal, if one can begin now.
    pub fn next(&mut self, drone: &Drone) -> Option<impl Future<Output = Proposed> + Send + use<>> {
        if self.is_in_flight || self.queue.is_empty() || drone.outbox.is_busy() {
            return None;
        }
        let has_waited = std::mem::take(&mut self.deferred) > 0;
        Some(propose(drone.app.clone(), drone.id, drone.session.clone(), self.take(), has_waited))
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

    /// These reports are acknowledged now, or only after a repetition.
    fn forget(&mut self, batch: &[BackendReport]) {
        self.is_in_flight = false;
        for report in batch {
            self.unanswered.remove(&report.event.event_id);
        }
    }

    /// Acknowledges the reports. Returns the backends that the drone has although they hold no key.
    pub fn finish(&mut self, proposed: Proposed, drone: &mut Drone) -> Result<Vec<String>, End> {
        self.forget(&proposed.batch);
        let outcomes = match proposed.answer {
            Ok(Outcome::Reported(outcomes)) => outcomes,
            other => return drone.not_recorded("a report", other).map(|()| Vec::new()),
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

/// Whether a report is no early state, or has waited at the drone.
fn is_due(report: &BackendReport) -> bool {
    report.held_ms > 0 || report.event.state.status() >= BackendStatus::Ready
}

/// Whether nothing depends on this early state of a backend. A report of one that must not run is answered by an order to end it,
/// and the leader starts further kept keys and alarms on a drone only when earlier ones are `waiting`.
fn can_wait(event: &BackendEvent, backend: &BackendRecord) -> bool {
    let is_paced =
        backend.start.as_ref().is_some_and(|it| matches!(it.cause, StartCause::Keep | StartCause::Alarm));
    let is_expected = event.token.is_none_or(|token| token == backend.token) && !backend.is_waited_for();
    is_expected && !(is_paced && event.state.status() == BackendStatus::Waiting)
}

/// Counts a state that was recorded.
fn measure(app: &App, event: &BackendEvent) {
    app.metrics.reported(&event.state);
    if event.state.status() != BackendStatus::Ready {
        return;
    }
    let local = app.store.local();
    // A metric is not worth an error.
    if let Ok(Some(backend)) = local.view.backend(&event.backend_id)
        && let Some((scheduled_at_ms, _)) = backend.history.first()
    {
        app.metrics.ready(Duration::from_millis(local.now_ms.saturating_sub(*scheduled_at_ms)));
    }
}

/// All states of these reports, in order. `apply` reads and writes a backend's record once for its consecutive states.
pub fn reports(batch: &[BackendReport]) -> Vec<StateReport> {
    let mut all = Vec::with_capacity(batch.iter().map(BackendReport::state_count).sum());
    for report in batch {
        all.extend(report.states().map(|state| StateReport {
            backend_id: report.event.backend_id.clone(),
            state: state.clone(),
            token: report.event.token,
        }));
    }
    all
}

/// The latest state of each report, with its outcome. `outcomes` has one for every state.
fn with_outcomes<'a>(
    batch: &'a [BackendReport],
    outcomes: &'a [ReportOutcome],
) -> impl Iterator<Item = (&'a BackendEvent, &'a ReportOutcome)> {
    let mut outcomes = outcomes.iter();
    batch.iter().map_while(move |report| Some((&report.event, outcomes.nth(report.earlier.len())?)))
}

/// Answers reports whose states had these outcomes.
pub fn answers(batch: &[BackendReport], outcomes: &[ReportOutcome]) -> Answers {
    let mut answers = Answers::default();
    for (event, outcome) in with_outcomes(batch, outcomes) {
        answers.messages.push(MessageToDrone::AckEvent { event_id: event.event_id });
        if matches!(outcome, ReportOutcome::Recorded | ReportOutcome::Old) {
            continue;
        }
        let status = event.state.status();
        // After an overload, hundreds of thousands of ends are reported later than their keys have expired.
        if *outcome != ReportOutcome::Ended || status < BackendStatus::Terminating {
            tracing::warn!(backend = %event.backend_id, %status, ?outcome, "a report of a backend that must not run");
        }
        if outcome.is_foreign() && status != BackendStatus::Terminated {
            answers.unheld.push(event.backend_id.clone());
        }
    }
    answers
}

/// Records states in order. Retries are safe, since states only rise. Deferred reports do not linger again.
async fn propose(
    app: App,
    drone_id: i32,
    session: String,
    batch: Vec<BackendReport>,
    has_waited: bool,
) -> Proposed {
    let command = || {
        FromDrone::ReportStates(ReportStates { drone_id, session: session.clone(), reports: reports(&batch) })
    };
    let urgent = has_waited || is_urgent(&app.wakeups, &batch);
    let urgency = if urgent { Urgency::Now } else { Urgency::MayLinger };
    let answer = app.proposals.batcher.propose(command, urgency).await;
    Proposed { batch, answer }
}

/// Whether one of these reports has waited at the drone, frees a key that a connect may wait for, or has a status stream waiting.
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
    use crate::test_records;
    use holdfast_api::{TerminationKind, TerminationReason};
    use holdfast_state::backends::Presence;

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
    fn a_report_that_has_waited_at_the_drone_is_neither_deferred_nor_lingers() {
        for (held_ms, expected) in [(0, false), (50, true)] {
            let report = BackendReport { held_ms, ..report(1, "b", BackendState::Loading) };
            assert_eq!(is_due(&report), expected);
            assert_eq!(is_urgent(&Wakeups::default(), &[report]), expected);
        }
    }

    #[test]
    fn an_early_state_waits_unless_its_backend_must_end_or_it_paces_the_leaders_starts() {
        let started =
            |cause| BackendRecord { start: Some(test_records::start(cause)), ..test_records::backend() };
        let waits = |backend: BackendRecord| {
            let address = "127.0.0.1:1".parse().unwrap();
            [BackendState::Loading, BackendState::Waiting { address }].map(|state| {
                let event =
                    BackendEvent { event_id: 1, backend_id: "b".into(), state, timestamp: 0, token: Some(9) };
                can_wait(&event, &backend)
            })
        };
        assert_eq!(waits(started(StartCause::KeyUrl)), [true, true]);
        assert_eq!(waits(started(StartCause::Keep)), [true, false]);
        assert_eq!(waits(started(StartCause::Alarm)), [true, false]);
        assert_eq!(waits(BackendRecord { token: 10, ..test_records::backend() }), [false, false]);
        let termination_asked = Some((TerminationKind::Soft, TerminationReason::External));
        assert_eq!(waits(BackendRecord { termination_asked, ..test_records::backend() }), [false, false]);
        let mut leaving = test_records::backend();
        leaving.drone.presence = Presence::Leaving;
        assert_eq!(waits(leaving), [false, false]);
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
