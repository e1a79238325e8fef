//! The early states of a start are held back, and sent in one report.

use super::script::Script;
use super::*;
use crate::outbox::{HOLD_MS, RESEND_MS};
use holdfast_api::BackendState;
use holdfast_api::drone::BackendReport;

use BackendStatus::{Loading, Ready, Starting, Terminated, Terminating, Waiting};

/// Begins a resumed session.
fn connect(script: &mut Script, session: u64) {
    let handshake = ControllerHandshake { resumed: true, ..handshake("c-1") };
    script.step(Input::Connected { session, handshake });
}

/// A drone in session 2, whose backend `ba` is `starting`, 5 ms after it was `loading`. It has sent nothing about it.
fn starting(started_by: Option<StartCause>) -> Script {
    let mut script = Script::new(&[]);
    connect(&mut script, 2);
    let mut spawn = spawn_action("k", 7, START, Some("in-2"));
    if let Action::Spawn { executable, .. } = &mut spawn {
        *executable = RunOptions { started_by, ..RunOptions::default() }.with(executable.take());
    }
    script.step(action(2, "spawn-ba", "ba", spawn)).created("ba");
    assert!(script.starts("ba"));
    assert_eq!(script.messages().count(), 0, "{:?}", script.effects);
    script.after(5).observe("ba", Observation::Starting).does_nothing();
    script
}

/// The only message of the latest step.
fn report(script: &Script) -> &BackendReport {
    match script.messages().collect::<Vec<_>>()[..] {
        [MessageFromDrone::BackendReport(report)] => report,
        _ => panic!("{:?}", script.effects),
    }
}

fn statuses(script: &Script) -> Vec<BackendStatus> {
    report(script).states().map(BackendState::status).collect()
}

#[test]
fn a_quick_start_takes_one_message_and_one_acknowledgement() {
    let mut script = starting(None);
    script.observe("ba", Observation::Started).does_nothing();
    script.after(7).observe("ba", Observation::Ready);
    assert_eq!(statuses(&script), [Loading, Starting, Waiting, Ready]);
    let sent = report(&script).clone();
    assert_eq!((sent.held_ms, sent.event.timestamp, sent.event.token), (12, START + 12, Some(7)));
    assert_eq!(report(script.after(RESEND_MS)), &sent);
    script.step(message(2, MessageToDrone::AckEvent { event_id: sent.event.event_id }));
    assert!(script.agent.outbox.is_empty());
}

#[test]
fn a_slow_start_shows_its_address_when_its_first_state_has_waited() {
    let mut script = starting(None);
    script.observe("ba", Observation::Started);
    assert_eq!(script.agent.next_wake(), Some(START + HOLD_MS));
    script.after(HOLD_MS - 6).does_nothing();
    assert_eq!(statuses(script.after(1)), [Loading, Starting, Waiting]);
    assert_eq!(report(&script).event.state.address(), Some(address(1)));
    assert_eq!(report(&script).held_ms, 50);
    assert_eq!(script.observe("ba", Observation::Ready).reported(), [Ready]);
}

#[test]
fn a_state_that_was_held_alone_says_so() {
    let mut script = starting(None);
    script.after(HOLD_MS).observe("ba", Observation::Started).does_nothing();
    assert_eq!(statuses(script.after(HOLD_MS)), [Waiting]);
    assert_eq!(report(&script).held_ms, 50);
}

#[test]
fn a_start_that_paces_the_leader_reports_waiting_at_once() {
    for cause in [StartCause::Keep, StartCause::Alarm] {
        let mut script = starting(Some(cause));
        assert_eq!(statuses(script.observe("ba", Observation::Started)), [Loading, Starting, Waiting]);
    }
    starting(Some(StartCause::KeyUrl)).observe("ba", Observation::Started).does_nothing();
}

#[test]
fn an_end_takes_the_held_states_with_it() {
    let mut script = starting(None);
    script.step(action(2, "end-ba", "ba", terminate_action(TerminationKind::Soft)));
    assert_eq!(statuses(&script), [Loading, Starting, Terminating]);

    let mut script = starting(None);
    assert_eq!(statuses(script.observe("ba", Observation::Gone)), [Loading, Starting, Terminated]);
    let event_id = report(&script).event.event_id;
    script.step(message(2, MessageToDrone::AckEvent { event_id }));
    assert_eq!(script.effects, [Effect::Forget { backend: "ba".into() }]);
}

#[test]
fn a_drone_that_leaves_sends_what_it_holds() {
    let mut script = starting(None);
    script.observe("ba", Observation::Started).does_nothing();
    assert_eq!(statuses(script.step(Input::Leave)), [Loading, Starting, Waiting]);
}

#[test]
fn a_repeated_spawn_is_acknowledged_while_its_report_is_held() {
    let mut script = starting(None);
    script.step(action(2, "spawn-ba", "ba", spawn_action("k", 7, START, Some("in-2"))));
    assert_eq!(script.acknowledged(), ["spawn-ba"]);
}

#[test]
fn held_states_outlast_their_session() {
    let mut script = starting(None);
    script.step(Input::Lost { session: 2 }).after(1_000).does_nothing();
    connect(&mut script, 3);
    assert_eq!(statuses(&script), [Loading, Starting]);
}
