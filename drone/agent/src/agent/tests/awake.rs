//! Backends that ask to stay awake.

use super::script::Script;
use super::*;

fn started() -> Script {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").observe("ba", Observation::Started);
    script
}

fn keep_awake(script: &mut Script, ms: i64) -> bool {
    script.agent.keep_awake("ba", script.now + ms, script.now)
}

/// Polls each second, finding no connection. Returns the last notice's id, connections and idle time.
fn poll(script: &mut Script, seconds: u32) -> Option<(i64, u64, u64)> {
    let mut last = None;
    for _ in 0..seconds {
        script.now += 1_000;
        script.step(Input::Connections(vec![("ba".into(), 7, Some(PortActivity::default()))]));
        let notice = script.messages().find_map(|message| match message {
            MessageFromDrone::BackendActivity(it) => {
                Some((it.activity_id, it.backends[0].connections, it.backends[0].idle_ms))
            }
            _ => None,
        });
        if let Some((activity_id, ..)) = notice {
            script.step(message(1, MessageToDrone::AckActivity { activity_id, again: Vec::new() }));
            last = notice;
        }
    }
    last
}

fn end_as_idle(script: &mut Script, notice: i64) -> Option<TerminationKind> {
    let order = ActionMessage {
        action_id: format!("idle-{notice}"),
        backend_id: "ba".into(),
        drone_id: 1,
        action: terminate_action(TerminationKind::Soft),
        idle_as_of: Some(notice),
        scheduled_token: None,
    };
    script.step(message(1, MessageToDrone::Action(order))).wanted("ba").and_then(|desired| desired.end)
}

#[test]
fn awake_counts_from_before_ready_and_idleness_from_its_end() {
    let mut script = started();
    assert!(keep_awake(&mut script, 5_000));
    script.observe("ba", Observation::Ready);
    assert_eq!(poll(&mut script, 6), Some((1, 1, 0)));
    assert_eq!(poll(&mut script, 1), Some((2, 0, 2_000)));
    assert_eq!(end_as_idle(&mut script, 2), Some(TerminationKind::Soft));
    assert!(!keep_awake(&mut script, 5_000), "its end has begun");
}

#[test]
fn awake_overtakes_an_idle_order_and_can_be_taken_back() {
    let mut script = started();
    script.observe("ba", Observation::Ready);
    assert_eq!(poll(&mut script, 1), Some((1, 0, 0)));
    assert!(keep_awake(&mut script, 0));
    assert_eq!(poll(&mut script, 3), None, "taking nothing back is no use");
    assert!(keep_awake(&mut script, 60_000));
    assert_eq!(end_as_idle(&mut script, 1), None);
    assert!(keep_awake(&mut script, 0));
    assert!(matches!(poll(&mut script, 3), Some((_, 0, 2_000))));
}

#[test]
fn awake_delays_no_other_end() {
    let mut asked = started();
    assert!(keep_awake(&mut asked, 600_000));
    assert!(asked.terminate("ba", TerminationKind::Soft).wanted("ba").unwrap().end.is_some());
    let mut lapsed = started();
    assert!(keep_awake(&mut lapsed, 600_000));
    assert!(lapsed.after(40_000).wanted("ba").unwrap().end.is_some());
}
