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
use holdfast_api::drone::{BackendEvent, MessageToDrone};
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
    queue: VecDeque<BackendEvent>,
    /// Event ids of the reports that are queued or in flight.
    unanswered: HashSet<i64>,
    /// How many reports at the front of the queue were deferred.
    deferred: usize,
    pub is_in_flight: bool,
}

pub struct Proposed {
    events: Vec<BackendEvent>,
    answer: Result<Outcome, ProposeError>,
}

impl Reports {
    pub fn push(&mut self, event: BackendEvent) {
        if self.queue.len() < QUEUED_MAX && self.unanswered.insert(event.event_id) {
            self.queue.push_back(event);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether all queued reports can wait for a later one. If so, they count as deferred.
    pub fn defer(&mut self, drone: &Drone) -> Result<bool, StateError> {
        // This comes first, so that a drone that reports all states at once causes no reads.
        if self.queue.len() > DEFERRED_MAX
            || self.queue.iter().any(|event| event.state.status() >= BackendStatus::Ready)
        {
            return Ok(false);
        }
        for event in self.queue.iter().skip(self.deferred) {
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

    fn take(&mut self) -> Vec<BackendEvent> {
        self.is_in_flight = true;
        self.queue.drain(..self.queue.len().min(REPORTS_PER_ENTRY_MAX)).collect()
    }

    /// These reports are acknowledged now, or only after a repetition.
    fn forget(&mut self, events: &[BackendEvent]) {
        self.is_in_flight = false;
        for event in events {
            self.unanswered.remove(&event.event_id);
        }
    }

    /// Acknowledges the reports. Returns the backends that the drone has although they hold no key.
    pub fn finish(&mut self, proposed: Proposed, drone: &mut Drone) -> Result<Vec<String>, End> {
        self.forget(&proposed.events);
        let outcomes = match proposed.answer {
            Ok(Outcome::Reported(outcomes)) => outcomes,
            other => return drone.not_recorded("a report", other).map(|()| Vec::new()),
        };
        for (event, outcome) in proposed.events.iter().zip(&outcomes) {
            if *outcome == ReportOutcome::Recorded {
                measure(&drone.app, event);
            }
        }
        let answers = answers(proposed.events, &outcomes);
        for message in &answers.messages {
            drone.send(message)?;
        }
        Ok(answers.unheld)
    }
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

/// The commands that record these events.
pub fn reports(events: &[BackendEvent]) -> Vec<StateReport> {
    let report = |event: &BackendEvent| StateReport {
        backend_id: event.backend_id.clone(),
        state: event.state.clone(),
        token: event.token,
    };
    events.iter().map(report).collect()
}

/// Answers events whose reports had these outcomes.
pub fn answers(events: Vec<BackendEvent>, outcomes: &[ReportOutcome]) -> Answers {
    let mut answers = Answers::default();
    for (event, outcome) in events.into_iter().zip(outcomes) {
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
            answers.unheld.push(event.backend_id);
        }
    }
    answers
}

/// Records states in order. Retries are safe, since states only rise. Deferred reports do not linger again.
async fn propose(
    app: App,
    drone_id: i32,
    session: String,
    events: Vec<BackendEvent>,
    has_waited: bool,
) -> Proposed {
    let command = || {
        FromDrone::ReportStates(ReportStates {
            drone_id,
            session: session.clone(),
            reports: reports(&events),
        })
    };
    let urgent = has_waited || is_urgent(&app.wakeups, &events);
    let urgency = if urgent { Urgency::Now } else { Urgency::MayLinger };
    let answer = app.proposals.batcher.propose(command, urgency).await;
    Proposed { events, answer }
}

/// Whether a connect waits for a key that these events free, or a status stream waits for one of them.
fn is_urgent(wakeups: &Wakeups, events: &[BackendEvent]) -> bool {
    events.iter().any(|event| {
        matches!(event.state, BackendState::Terminated { .. })
            || wakeups.is_awaited(&Topic::Backend(event.backend_id.clone()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::{TerminationKind, TerminationReason};
    use holdfast_state::backends::Presence;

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
        let event = |event_id| BackendEvent {
            event_id,
            backend_id: "b".into(),
            state: BackendState::Loading,
            timestamp: 0,
            token: Some(1),
        };
        let ids = |events: &[BackendEvent]| events.iter().map(|event| event.event_id).collect::<Vec<_>>();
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
        let event = |backend_id: &str, state| BackendEvent {
            event_id: 1,
            backend_id: backend_id.into(),
            state,
            timestamp: 0,
            token: Some(1),
        };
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
