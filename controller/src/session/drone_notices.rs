//! The drone's notices: that it is shutting down, and which of its backends have connections.
//!
//! A session has one notice in flight at a time, which keeps their order. A notice that does not fit in the
//! queue is dropped, since the drone resends it until it is acknowledged.

use super::drone::Drone;
use crate::app::App;
use crate::proposals::batcher::{Urgency, within};
use crate::websocket::End;
use holdfast_api::drone::{ActivityItem, AskAgain, BackendActivity, MessageToDrone};
use holdfast_api::limits::ACTIVITIES_MAX;
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::{BackendReads, DroneReads};
use holdfast_state::drones::{ACTIVITIES_PER_ENTRY_MAX, ActivityReport, FromDrone};
use holdfast_state::entry::{Idle, Outcome};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::{DroneId, FencingToken};
use std::collections::VecDeque;
use std::time::Duration;

const QUEUED_MAX: usize = 4;
/// Timeout for proposing a drone's notice to the Raft log, which takes two round trips from a follower.
const TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(ACTIVITIES_MAX <= ACTIVITIES_PER_ENTRY_MAX);

#[derive(Debug, Default)]
pub struct Notices {
    is_stopping: bool,
    activities: VecDeque<BackendActivity>,
    pub is_in_flight: bool,
}

#[derive(Debug, Clone, PartialEq)]
struct Notice {
    command: Option<FromDrone>,
    acknowledgement: MessageToDrone,
}

pub struct Proposed {
    acknowledgement: Box<MessageToDrone>,
    answer: Result<Outcome, ProposeError>,
}

impl Notices {
    pub fn stopping(&mut self) {
        self.is_stopping = true;
    }

    pub fn activity(&mut self, activity: BackendActivity) {
        if self.activities.len() < QUEUED_MAX {
            self.activities.push_back(activity);
        }
    }

    /// Proposes the drone's next activity or shutdown notice, unless one is in flight or the outbox is busy.
    /// A notice that would not change the state is acknowledged at once instead.
    pub fn next(
        &mut self,
        drone: &mut Drone,
    ) -> Result<Option<impl Future<Output = Proposed> + Send + use<>>, End> {
        while self.has_next() && !drone.outbox.is_busy() {
            let view = drone.app.store.local().view;
            let Some(notice) = self.take(drone.id, (&drone.session, &drone.incarnation), &view)? else {
                break;
            };
            let Some(command) = notice.command else {
                drone.send(&notice.acknowledgement)?;
                continue;
            };
            return Ok(Some(propose(drone.app.clone(), command, notice.acknowledgement)));
        }
        Ok(None)
    }

    fn has_next(&self) -> bool {
        !self.is_in_flight && (self.is_stopping || !self.activities.is_empty())
    }

    /// Takes the drone's next notice, unless one is in flight. A stale `view` at worst wastes a proposal.
    fn take<R: ReadState>(
        &mut self,
        drone_id: DroneId,
        (session, incarnation): (&str, &str),
        view: &View<R>,
    ) -> Result<Option<Notice>, StateError> {
        if !self.has_next() {
            return Ok(None);
        }
        if std::mem::take(&mut self.is_stopping) {
            let is_recorded =
                view.drone(drone_id)?.is_some_and(|drone| drone.stopping && drone.session.id == session);
            let command =
                (!is_recorded).then(|| FromDrone::Stopping { drone_id, session: session.to_owned() });
            self.is_in_flight = !is_recorded;
            return Ok(Some(Notice { command, acknowledgement: MessageToDrone::AckDraining {} }));
        }
        let Some(BackendActivity { activity_id, backends }) = self.activities.pop_front() else {
            return Ok(None);
        };
        let mut items = Vec::new();
        for item in backends {
            // Skip backends without an idle limit. A drone may report them if its record of them is old.
            if view.backend(&item.backend)?.is_none_or(|backend| backend.limits.max_idle_seconds.is_some()) {
                items.push(report(item));
            }
        }
        self.is_in_flight = !items.is_empty();
        let command = self.is_in_flight.then(|| FromDrone::Activity {
            drone_id,
            incarnation: incarnation.to_owned(),
            activity_id,
            items,
        });
        let acknowledgement = MessageToDrone::AckActivity { activity_id, again: Vec::new() };
        Ok(Some(Notice { command, acknowledgement }))
    }

    /// Acknowledges a recorded notice. For activity, tells the drone when to recheck each idle backend.
    pub fn finish(&mut self, proposed: Proposed, drone: &mut Drone) -> Result<(), End> {
        self.is_in_flight = false;
        let mut acknowledgement = proposed.acknowledgement;
        if let MessageToDrone::AckActivity { again, .. } = &mut *acknowledgement {
            let Some(Idle(idle)) = drone.recorded("a notice", proposed.answer)? else { return Ok(()) };
            *again = idle.into_iter().map(|(backend, in_ms)| AskAgain { backend, in_ms }).collect();
        } else if drone.recorded::<()>("a notice", proposed.answer)?.is_none() {
            return Ok(());
        }
        drone.send(&acknowledgement)
    }
}

fn report(item: ActivityItem) -> ActivityReport {
    let idle_ms = (item.connections == 0).then_some(item.idle_ms);
    ActivityReport { backend_id: item.backend, token: item.token.map(FencingToken), idle_ms }
}

/// Proposes a notice once. A retry could be stale, so the drone sends a new notice instead.
async fn propose(app: App, command: FromDrone, acknowledgement: MessageToDrone) -> Proposed {
    let answer = within(TIMEOUT, app.proposals.batcher.propose_once(command, Urgency::Now)).await;
    Proposed { acknowledgement: Box::new(acknowledgement), answer }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_state::backends::{BackendLimits, BackendRecord, DroneRecord};
    use holdfast_tables::codec::encode;
    use holdfast_tables::{MemState, Table, Writes, row_keys};

    fn activity(activity_id: i64, backends: &[(&str, u64)]) -> BackendActivity {
        let item = |(backend, connections): &(&str, u64)| ActivityItem {
            backend: (*backend).to_owned(),
            token: Some(9),
            connections: *connections,
            idle_ms: 5,
        };
        BackendActivity { activity_id, backends: backends.iter().map(item).collect() }
    }

    /// Drone 1 with `limited`, which has a limit, and `free`, which has none.
    fn state(leaving: bool) -> View<MemState> {
        let drone = DroneRecord { stopping: leaving, ..test_records::drone() };
        let backend = |max_idle_seconds| {
            let limits = BackendLimits { max_idle_seconds, ..BackendLimits::default() };
            BackendRecord { limits, ..test_records::backend() }
        };
        let mut writes = Writes::new();
        writes.insert((Table::Drones, row_keys::drone(DroneId(1))), Some(encode(&drone)));
        writes.insert((Table::Backends, b"limited".to_vec()), Some(encode(&backend(Some(7)))));
        writes.insert((Table::Backends, b"free".to_vec()), Some(encode(&backend(None))));
        let mut state = MemState::default();
        state.commit(writes);
        View(state)
    }

    #[test]
    fn notices_are_recorded_one_at_a_time_in_their_order() {
        let view = state(false);
        let mut notices = Notices::default();
        notices.activity(activity(5, &[("limited", 2)]));
        notices.activity(activity(6, &[("limited", 0), ("free", 1), ("elsewhere", 0)]));
        let next = |notices: &mut Notices| notices.take(DroneId(1), ("s", "i"), &view).unwrap();
        let recorded = |notices: &mut Notices| match next(notices).and_then(|notice| notice.command) {
            Some(FromDrone::Activity { activity_id, items, .. }) => {
                let items = items.into_iter().map(|item| (item.backend_id, item.idle_ms));
                (activity_id, items.collect::<Vec<_>>())
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(recorded(&mut notices), (5, vec![("limited".to_owned(), None)]));
        notices.stopping();
        assert_eq!(next(&mut notices), None, "one is in flight");
        notices.is_in_flight = false;
        let notice = next(&mut notices).unwrap();
        assert_eq!(notice.command, Some(FromDrone::Stopping { drone_id: DroneId(1), session: "s".into() }));
        assert_eq!(notice.acknowledgement, MessageToDrone::AckDraining {});
        notices.is_in_flight = false;
        // A backend that has no limit is left out. One that is not known here yet is left to the entry.
        let idle = |backend: &str| (backend.to_owned(), Some(5));
        assert_eq!(recorded(&mut notices), (6, vec![idle("limited"), idle("elsewhere")]));
        notices.is_in_flight = false;
        assert_eq!(next(&mut notices), None);
    }

    #[test]
    fn a_notice_that_changes_nothing_is_acknowledged_without_an_entry() {
        let view = state(true);
        let mut notices = Notices::default();
        notices.stopping();
        notices.activity(activity(5, &[("free", 1)]));
        let mut acknowledged = |session| {
            let notice = notices.take(DroneId(1), (session, "i"), &view).unwrap().unwrap();
            (notice.command.is_none(), notice.acknowledgement)
        };
        assert_eq!(acknowledged("s"), (true, MessageToDrone::AckDraining {}));
        assert_eq!(
            acknowledged("s"),
            (true, MessageToDrone::AckActivity { activity_id: 5, again: Vec::new() })
        );
        // The record is of an earlier session of the drone.
        notices.stopping();
        assert!(notices.take(DroneId(1), ("t", "i"), &view).unwrap().unwrap().command.is_some());
    }

    #[test]
    fn notices_that_wait_are_bounded() {
        let mut notices = Notices::default();
        (0..100).for_each(|id| notices.activity(activity(id, &[])));
        assert_eq!(notices.activities.len(), QUEUED_MAX);
    }
}
