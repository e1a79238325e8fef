//! Guards that stop answering.

use super::script::Script;
use super::*;
use holdfast_api::drone::{RenewKeysResponse, RenewedKey};

fn running() -> Script {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").observe("ba", Observation::Started);
    script
}

/// Lets time pass, and grants every renewal. Returns when the last was asked for.
fn renew_for(script: &mut Script, ms: i64, is_acknowledged: bool) -> Option<i64> {
    let mut last = None;
    for _ in 0..ms / 500 {
        if script.after(500).messages().any(|message| matches!(message, MessageFromDrone::RenewKeys(_))) {
            let deadlines = LEASE.deadlines(script.now);
            let keys = vec![RenewedKey { backend: "ba".into(), deadlines: Some(deadlines), refused: None }];
            script.step(message(1, MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys })));
            if is_acknowledged {
                script.observe("ba", Observation::Holds(deadlines.hard_terminate_at));
            }
            last = Some(script.now - START);
        }
    }
    last
}

fn is_killed(script: &Script) -> bool {
    script.agent.backends.get("ba").and_then(|it| it.desired?.end) == Some(TerminationKind::Hard)
}

#[test]
fn a_key_is_renewed_only_until_the_deadline_that_its_guard_has() {
    let (mut answering, mut silent) = (running(), running());
    assert_eq!(renew_for(&mut answering, 200_000, true), Some(180_000));
    assert_eq!(renew_for(&mut silent, 50_500, false), Some(30_000));
    assert!(!is_killed(&answering) && !is_killed(&silent));
    assert!(is_killed(silent.after(500)));
    assert_eq!(renew_for(&mut silent, 200_000, false), None);
}

#[test]
fn an_answer_that_waited_while_the_drone_was_paused_counts() {
    let mut script = running();
    renew_for(&mut script, 30_000, false);
    script.now += 35_000;
    script.observe("ba", Observation::Holds(START + 80_000));
    assert_eq!(renew_for(&mut script, 10_000, true), Some(67_000));
    assert!(!is_killed(&script));
}

#[test]
fn a_guard_that_overruns_a_grace_period_is_told_to_kill() {
    let mut script = running();
    script.terminate("ba", TerminationKind::Soft);
    script.observe("ba", Observation::Exited { code: Some(0), signal: None });
    assert!(!is_killed(script.after(RunOptions::default().grace_ms()).after(999)));
    assert!(is_killed(script.after(1)));
}

#[test]
fn the_key_of_a_backend_that_was_not_started_is_not_renewed() {
    for observation in [Observation::StartedTooLate, Observation::Failed("no engine".into())] {
        assert_eq!(renew_for(running().observe("ba", observation), 200_000, true), None);
    }
}
