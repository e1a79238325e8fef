//! Backends that are terminated before the drone has seen their spawns.

use super::script::Script;
use super::*;
use crate::journal::{Damage, DirVerdict};

fn order(kind: TerminationKind) -> Input {
    while_scheduled(action(1, "end", "ba", terminate_action(kind)))
}

#[test]
fn a_backend_that_is_stopped_unseen_is_reported_at_once_and_its_late_spawn_is_refused() {
    for kind in [TerminationKind::Soft, TerminationKind::Hard] {
        let mut script = Script::new(&[]);
        assert_eq!(script.step(order(kind)).reported(), [BackendStatus::Terminated]);
        let event_id = script.messages().find_map(|message| match message {
            MessageFromDrone::BackendEvent(event) => Some(event.event_id),
            MessageFromDrone::BackendReport(report) => Some(report.event.event_id),
            _ => None,
        });
        script.spawn("ba", "k").does_nothing();
        script.step(message(1, MessageToDrone::AckEvent { event_id: event_id.unwrap() }));
        assert_eq!(script.spawn("ba", "k").reported(), [BackendStatus::Terminated]);
        assert_eq!(script.agent.in_use().count(), 0);
    }
}

#[test]
fn a_backend_that_was_started_is_not_reported_as_unseen() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").step(order(TerminationKind::Hard));
    assert!(!script.reported().contains(&BackendStatus::Terminated));
    assert_eq!(script.wanted("ba").unwrap().end, Some(TerminationKind::Hard));
}

#[test]
fn a_backend_that_an_earlier_drone_may_have_started_is_not_reported_as_unseen() {
    let mut damaged = Script::new(&["ba"]);
    damaged.looked("ba", DirVerdict::Damaged(Damage::Missing), None);
    damaged.step(Input::LeftEnded { backend: "ba".into(), left: Left::Unknown });
    assert_eq!(damaged.step(order(TerminationKind::Hard)).reported(), []);

    let mut without_directory = Script::new(&[]);
    without_directory.agent.guarded_at_start.insert("ba".into());
    assert_eq!(without_directory.step(order(TerminationKind::Hard)).reported(), []);

    let mut once_reported = Script::new(&[]);
    assert_eq!(once_reported.terminate("ba", TerminationKind::Hard).reported(), []);
}
