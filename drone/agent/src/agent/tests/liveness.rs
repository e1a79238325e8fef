//! Backends that fail their liveness check.

use super::script::{Script, record};
use super::*;
use crate::journal::DirVerdict;
use holdfast_api::BackendState;
use holdfast_api::http::LiveCheck;

fn spawn(script: &mut Script, live: &LiveCheck) {
    let mut spawn = spawn_action("k", 7, START, Some("in-2"));
    let Action::Spawn { executable, .. } = &mut spawn else { unreachable!("a spawn") };
    *executable = RunOptions { live: Some(live.clone()), ..RunOptions::default() }.with(executable.take());
    script.step(action(1, "spawn-ba", "ba", spawn));
}

fn ready() -> Script {
    let mut script = Script::new(&[]);
    spawn(&mut script, &LiveCheck::new("/up"));
    script.created("ba").observe("ba", Observation::Started).observe("ba", Observation::Ready);
    script
}

fn not_live(script: &mut Script) -> &mut Script {
    script.step(Input::NotLive { backend: "ba".into(), problem: "it hangs".into() })
}

/// The reason and the message of the backend's last report.
fn cause(script: &mut Script) -> (Option<TerminationReason>, Option<String>) {
    script.observe("ba", Observation::Gone);
    // A new session gets all that is not acknowledged.
    script.step(Input::Connected { session: 2, handshake: handshake("c-1") });
    let cause = script.messages().find_map(|message| match message {
        MessageFromDrone::BackendEvent(event) => match &event.state {
            BackendState::Terminated { reason, message, .. } => Some((*reason, message.clone())),
            _ => None,
        },
        _ => None,
    });
    cause.expect("its end is reported")
}

#[test]
fn a_backend_that_is_not_live_gets_its_grace_and_its_status_says_why() {
    let mut script = ready();
    let wanted = not_live(&mut script).wanted("ba").unwrap();
    assert_eq!((wanted.end, wanted.kill_at), (Some(TerminationKind::Soft), START + 30_000));
    let reason = TerminationReason::InternalError;
    assert!(
        script.effects.iter().any(|e| matches!(e, Effect::NoteEnd { note, .. } if note.reason == reason))
    );
    assert_eq!(cause(&mut script), (Some(reason), Some("it hangs".into())));
}

#[test]
fn probes_that_fail_because_a_backend_is_ending_are_not_the_cause() {
    let mut asked = ready();
    not_live(asked.terminate("ba", TerminationKind::Soft)).does_nothing();
    assert_eq!(cause(&mut asked), (Some(TerminationReason::External), None));
    let mut exited = ready();
    not_live(exited.observe("ba", Observation::Exited { code: Some(1), signal: None })).does_nothing();
    assert_eq!(cause(&mut exited), (None, None));
}

#[test]
fn the_check_comes_from_the_spawn_or_from_the_journal() {
    let check = LiveCheck::new("/up");
    let mut first = Script::new(&[]);
    spawn(&mut first, &check);
    let live = Some(check);
    assert!(first.effects.iter().any(|e| matches!(e, Effect::Create(spawn) if spawn.options.live == live)));
    let mut next = Script::new(&["ba"]);
    next.looked("ba", DirVerdict::Guarded(Record { live: live.clone(), ..record("ba", "k") }), None);
    assert!(next.effects.iter().any(|e| matches!(e, Effect::Connect { live: its, .. } if *its == live)));
}

#[test]
fn a_spawn_with_a_check_that_cannot_be_carried_out_is_refused() {
    let mut script = Script::new(&[]);
    spawn(&mut script, &LiveCheck::new("no path"));
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
}
