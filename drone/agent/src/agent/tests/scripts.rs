//! Scripts: what must hold, step by step.

use super::script::{Script, guarded, record};
use super::*;
use crate::journal::{Boot, Content, Damage, DirVerdict, Found, judge};
use crate::outbox::HOLD_MS;
use holdfast_api::drone::{RenewKeysResponse, RenewedKey};

use TerminationKind::{Hard, Soft};

#[test]
fn a_spawn_is_acknowledged_and_reported_only_once_it_is_durable() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k");
    assert!(matches!(&script.effects[..], [Effect::Create(_)]), "{:?}", script.effects);
    script.spawn("ba", "k").does_nothing();
    script.after(HOLD_MS).does_nothing();
    script.created("ba");
    assert!(script.starts("ba"));
    assert_eq!(script.after(HOLD_MS).reported(), [BackendStatus::Loading]);
    script.spawn("ba", "k");
    assert_eq!(script.acknowledged(), ["spawn-ba"], "a repeat changes nothing");
    assert!(!script.starts("ba"));
}

#[test]
fn a_spawn_without_room_is_neither_reported_nor_acknowledged() {
    let mut script = Script::new(&[]);
    for n in 0..crate::admission::BACKENDS_MAX {
        let id = format!("ba-{n}");
        let deadlines = LEASE.deadlines(START);
        let verdict = script.agent.admission.judge(&id, deadlines, Some(LEASE), START);
        assert_eq!(verdict, crate::admission::Verdict::Start);
        script.agent.admission.finished(&id);
    }
    script.spawn("one-more", "k").does_nothing();
    // With room, and in time, the same spawn is started: nothing was said of it.
    script.now = START + 39_999;
    script.agent.admission.adopted("ba-0", script.now);
    script.agent.admission.finished("ba-0");
    let spawn = spawn_action("k", 7, START, Some("in-2"));
    script.step(action(1, "spawn-one-more", "one-more", spawn));
    assert!(matches!(&script.effects[..], [Effect::Create(_)]), "{:?}", script.effects);
}

#[test]
fn a_spawn_whose_directory_exists_is_refused_and_not_reported() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k");
    script.step(Input::Created { backend: "ba".into(), result: Err(CreateFailure::Exists) });
    assert_eq!((script.acknowledged(), script.reported()), (vec!["spawn-ba"], vec![]));
    assert!(!script.starts("ba"));
    script.spawn("ba", "k");
    assert_eq!(script.acknowledged(), ["spawn-ba"]);
    assert_eq!(script.effects.len(), 1, "it is known by now");
}

#[test]
fn a_short_failure_to_make_a_spawn_durable_only_delays_it() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").not_created("ba", false).does_nothing();
    script.spawn("ba", "k").does_nothing();
    script.after(999).does_nothing();
    script.after(1);
    assert!(matches!(&script.effects[..], [Effect::Create(_)]), "{:?}", script.effects);
    script.created("ba");
    assert!(script.starts("ba"));
    assert_eq!(script.after(HOLD_MS).reported(), [BackendStatus::Loading]);
    // An earlier process's backend is still told apart.
    script.spawn("bb", "k2").not_created("bb", false).after(1_000);
    script.step(Input::Created { backend: "bb".into(), result: Err(CreateFailure::Exists) });
    assert_eq!((script.acknowledged(), script.reported()), (vec!["spawn-bb"], vec![]));
}

#[test]
fn no_attempt_to_make_a_spawn_durable_is_made_after_its_soft_deadline() {
    let mut script = Script::new(&[]);
    let spawn = spawn_action("k", 7, START - 39_500, Some("in-2"));
    script.step(action(1, "spawn-ba", "ba", spawn)).not_created("ba", false);
    script.after(500);
    assert!(matches!(&script.effects[..], [Effect::Create(_)]), "{:?}", script.effects);
    script.not_created("ba", false);
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
}

/// A controller that lags behind may repeat a spawn after its report was acknowledged, with deadlines that it has computed
/// from a later heartbeat. The key may have another backend by then.
#[test]
fn a_refused_spawn_is_not_started_by_a_repetition_with_later_deadlines() {
    let mut script = Script::new(&[]);
    let spawn = |id, base| action(1, "spawn", id, spawn_action("k", 7, base, Some("in-2")));
    script.step(spawn("ba-given-up", START - 39_500)).not_created("ba-given-up", false);
    script.after(500).not_created("ba-given-up", false);
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    script.step(spawn("ba-late", START - 39_500));
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    for event_id in [1, 2] {
        script.step(message(1, MessageToDrone::AckEvent { event_id }));
    }
    for id in ["ba-given-up", "ba-late"] {
        script.step(spawn(id, START - 39_000));
        assert!(!script.effects.iter().any(|e| matches!(e, Effect::Create(_))), "{:?}", script.effects);
    }
}

/// The report frees the key at once, so this process must never start the spawn, even if it is resent.
#[test]
fn a_spawn_that_cannot_be_made_durable_is_reported_and_never_started() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").not_created("ba", false);
    script.does_nothing();
    script.after(1_000);
    assert!(matches!(&script.effects[..], [Effect::Create(_)]), "{:?}", script.effects);
    script.not_created("ba", false);
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    // Its report acknowledges it. Something of it may be on the disk all the same, and is removed after that.
    assert_eq!(script.acknowledged(), [""; 0]);
    script.spawn("ba", "k").does_nothing();
    script.step(message(1, MessageToDrone::AckEvent { event_id: 1 }));
    assert_eq!(script.effects, [Effect::Forget { backend: "ba".into() }]);
    script.spawn("ba", "k");
    assert_eq!(script.acknowledged(), ["spawn-ba"]);
    assert_eq!(script.effects.len(), 1, "{:?}", script.effects);
    // Its key is free for another backend.
    script.spawn("bb", "k").created("bb");
    assert!(script.starts("bb"));
    // An end that was asked for meanwhile is carried out.
    script.spawn("bc", "k2").not_created("bc", false).terminate("bc", Soft).after(1_000);
    script.not_created("bc", false);
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    script.terminate("bc", Soft);
    assert_eq!(script.acknowledged(), ["end-bc-Soft"]);
    // The next attempt would meet the directory that this one may have left.
    script.spawn("bd", "k3").not_created("bd", true);
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
}

#[test]
fn a_stopping_drone_leaves_new_spawns_to_the_next_one() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").step(Input::Stop);
    script.spawn("bb", "k2").does_nothing();
    script.spawn("ba", "k");
    assert_eq!(script.acknowledged(), ["spawn-ba"], "what it has is acknowledged");
}

#[test]
fn a_spawn_for_another_incarnation_is_void() {
    let mut script = Script::new(&[]);
    for incarnation in [Some("in-1"), None] {
        let spawn = spawn_action("k", 7, START, incarnation);
        script.step(action(1, "spawn-ba", "ba", spawn)).does_nothing();
    }
}

#[test]
fn a_spawn_after_its_hard_deadline_is_reported_and_never_started() {
    let mut script = Script::new(&[]);
    script.now += 60_000;
    let spawn = spawn_action("k", 7, START, Some("in-2"));
    script.step(action(1, "spawn-ba", "ba", spawn.clone()));
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    script.step(action(1, "spawn-ba", "ba", spawn)).does_nothing();
    assert_eq!(script.agent.outbox.flush(i64::MAX).len(), 1, "reported once");
}

#[test]
fn a_terminate_is_delivered_at_once_and_acknowledged_once_durable() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba");
    script.terminate("ba", Soft);
    let first = script.wanted("ba").expect("the guard gets it");
    assert_eq!((first.end, script.acknowledged()), (Some(Soft), vec![]));
    assert!(script.effects.iter().any(|e| matches!(e, Effect::NoteEnd { note, .. } if note.kind == Soft)));
    // A harder one meanwhile has to wait for its own note.
    script.terminate("ba", Hard);
    assert_eq!(script.wanted("ba").map(|desired| desired.end), Some(Some(Hard)));
    script.noted("ba", Soft);
    assert_eq!(script.acknowledged(), ["end-ba-Soft"]);
    assert!(script.effects.iter().any(|e| matches!(e, Effect::NoteEnd { note, .. } if note.kind == Hard)));
    script.noted("ba", Hard);
    assert_eq!(script.acknowledged(), ["end-ba-Hard"]);
    // Repeats, softer ones too, are delivered again and acknowledged at once.
    for kind in [Hard, Soft] {
        let before = script.agent.backends.get("ba").and_then(|b| b.desired).unwrap();
        script.terminate("ba", kind);
        let again = script.wanted("ba").expect("the guard gets it again");
        assert_eq!((again.end, again.deliveries), (Some(Hard), before.deliveries + 1));
        assert_eq!(script.acknowledged().len(), 1);
    }
}

#[test]
fn a_terminate_that_cannot_be_noted_is_acknowledged_once_carried_out() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").terminate("ba", Hard);
    script.step(Input::EndNoted { backend: "ba".into(), kind: None });
    assert_eq!(script.acknowledged(), [""; 0]);
    script.terminate("ba", Hard);
    assert!(script.effects.iter().any(|e| matches!(e, Effect::NoteEnd { .. })), "tried again");
    script.observe("ba", Observation::Gone);
    assert_eq!(script.acknowledged(), ["end-ba-Hard"]);
}

#[test]
fn a_terminate_of_what_is_being_made_durable_prevents_its_start() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").terminate("ba", Soft);
    script.does_nothing();
    script.created("ba");
    assert!(!script.starts("ba"));
    assert_eq!(script.acknowledged(), ["end-ba-Soft"]);
    assert_eq!(script.reported().last(), Some(&BackendStatus::Terminated));
}

#[test]
fn a_successor_carries_out_a_noted_end() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), Some(Soft));
    assert_eq!(script.reported(), [BackendStatus::Terminating]);
    script.greeted("ba");
    let wanted = script.wanted("ba").expect("the guard gets it");
    assert_eq!((wanted.end, wanted.kill_at), (Some(Soft), START + RunOptions::default().grace_ms()));
    script.after(10_000);
    assert!(
        script.messages().any(|m| matches!(m, MessageFromDrone::RenewKeys(_))),
        "it needs its key until then"
    );
    // The controllers repeat it: acknowledged at once, since it is durable.
    script.terminate("ba", Soft);
    assert_eq!(script.acknowledged(), ["end-ba-Soft"]);
}

#[test]
fn the_list_names_everything_page_by_page() {
    let ids: Vec<String> = (0..2_500).map(|n| format!("ba-{n:04}")).collect();
    let mut script = Script::new(&ids.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(script.page().is_none(), "the directories were not read yet");
    for id in &ids[1..] {
        script.looked(id, guarded(id), None);
        assert!(script.page().is_none());
    }
    // One that cannot be read is named without anything known of it, after a while.
    script.step(Input::Looked { backend: ids[0].clone(), judged: None });
    script.after(2_000);
    let mut named = Vec::new();
    for (count, is_last) in [(1_024, false), (1_024, false), (452, true)] {
        let page = script.page().expect("a page").clone();
        assert_eq!((page.backends.len(), page.last), (count, is_last));
        named.extend(page.backends);
        script.step(message(1, MessageToDrone::AckBackends {}));
    }
    assert!(script.page().is_none(), "only once in a session");
    assert!(named.iter().map(|listed| &listed.backend).eq(&ids));
    assert_eq!((named[0].token, named[1].token), (None, Some(7)));
    // A page is sent once in a session, however long its acknowledgement takes.
    script.step(Input::Connected { session: 2, handshake: handshake("c-1") });
    assert_eq!(script.page().map(|page| page.backends.len()), Some(1_024));
    for _ in 0..60 {
        assert!(script.after(1_000).page().is_none());
    }
    script.step(message(2, MessageToDrone::AckBackends {}));
    assert_eq!(script.page().map(|page| page.backends.len()), Some(1_024));
}

#[test]
fn only_the_newest_session_counts() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba");
    script.step(Input::Connected { session: 2, handshake: handshake("c-1") });
    script.terminate("ba", Hard).does_nothing();
    script.step(Input::Lost { session: 1 }).does_nothing();
    script.step(action(2, "end", "ba", terminate_action(Hard)));
    assert_eq!(script.wanted("ba").map(|desired| desired.end), Some(Some(Hard)));
}

#[test]
fn one_bad_directory_delays_nothing_else() {
    let mut script = Script::new(&["damaged", "stuck", "ending", "well"]);
    script.looked("damaged", DirVerdict::Damaged(Damage::Missing), None);
    assert!(script.effects.contains(&Effect::EndLeft { backend: "damaged".into() }));
    script.looked("ending", DirVerdict::Unguarded(record("ending", "key-ending")), None);
    script.looked("well", guarded("well"), None);
    script.greeted("well");
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Adopt { backend, .. } if backend == "well")));
    script.after(0);
    // Nothing is known of one directory, and two remnants do not end: a spawn waits for its own key alone.
    script.spawn("of-that-key", "key-ending").does_nothing();
    script.spawn("new", "k").created("new");
    assert!(script.starts("new"));
    script.after(2_000);
    let named: Vec<_> = script.page().expect("a list").backends.iter().map(|b| b.backend.clone()).collect();
    assert_eq!(named, ["damaged", "ending", "new", "stuck", "well"]);
    script.step(Input::LeftEnded { backend: "ending".into(), left: Left::Nothing });
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
    script.spawn("of-that-key", "key-ending");
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Create(_))));
    // Of what is unreadable nothing can be reported: its key expires.
    script.step(Input::LeftEnded { backend: "damaged".into(), left: Left::Nothing });
    assert_eq!(script.effects, [Effect::Forget { backend: "damaged".into() }]);
}

#[test]
fn a_remnant_that_does_not_end_delays_its_key_only_until_the_expiry() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", DirVerdict::Unguarded(record("ba", "k")), None);
    script.after(59_000);
    script.spawn("bb", "k").does_nothing();
    // The expiry, and the time that the lease allows for a kill.
    script.after(1_000 + i64::try_from(LEASE.kill_ms()).unwrap());
    script.spawn("bb", "k").created("bb");
    assert!(script.starts("bb"));
}

#[test]
fn a_connection_does_not_take_back_an_idle_end_that_has_begun() {
    let mut script = Script::new(&[]);
    script
        .spawn("ba", "k")
        .created("ba")
        .observe("ba", Observation::Started)
        .observe("ba", Observation::Ready);
    let seen =
        |open| Input::Connections(vec![("ba".into(), 7, Some(PortActivity { open, closed_ago_ms: None }))]);
    script.step(seen(0));
    let notice = script.messages().find_map(|message| match message {
        MessageFromDrone::BackendActivity(activity) => Some(activity.activity_id),
        _ => None,
    });
    assert!(notice.is_some(), "{:?}", script.effects);
    let end_as_idle = || {
        let mut end = action(1, "end-ba", "ba", terminate_action(Soft));
        if let Input::Message { message, .. } = &mut end
            && let MessageToDrone::Action(action) = &mut **message
        {
            action.idle_as_of = notice;
        }
        end
    };
    script.step(end_as_idle());
    assert_eq!(script.wanted("ba").map(|desired| desired.end), Some(Some(Soft)));
    script.now += 1_000;
    script.step(seen(1)).step(end_as_idle());
    let desired = script.agent.backends.get("ba").and_then(|backend| backend.desired);
    assert_eq!(desired.map(|desired| desired.end), Some(Some(Soft)));
    // Nor does a later drone: the end is durable.
    assert!(script.agent.backends.get("ba").is_some_and(|backend| backend.noted.writing));
}

#[test]
fn a_spawn_waits_until_an_earlier_backend_of_its_key_is_confirmed() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), None).greeted("ba").after(0);
    script.spawn("bb", "key-ba").does_nothing();
    let deadlines = Some(LEASE.deadlines(START));
    let keys = vec![RenewedKey { backend: "ba".into(), deadlines, refused: None }];
    script.step(message(1, MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys })));
    script.spawn("bb", "key-ba");
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Create(_))));
}

#[test]
fn a_guard_that_greets_late_is_waited_for() {
    let mut script = Script::new(&["ba", "bb"]);
    for id in ["ba", "bb"] {
        script.looked(id, guarded(id), None);
    }
    // As long as an earlier drone could have been granted, and then a kill.
    script.after(50_000);
    assert!(!script.effects.contains(&Effect::EndLeft { backend: "ba".into() }));
    script.greeted("ba");
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Adopt { .. })));
    script.after(4_000);
    assert!(script.effects.contains(&Effect::EndLeft { backend: "bb".into() }), "{:?}", script.effects);
}

#[test]
fn a_guard_that_greets_after_a_noted_grace_still_gives_its_backend_one() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), Some(Soft));
    script.after(7_000);
    script.greeted("ba");
    assert_eq!(
        script.wanted("ba").map(|desired| desired.kill_at),
        Some(START + 7_000 + RunOptions::default().grace_ms())
    );
}

/// Its key is renewed until the end is complete, so no deadline would end it.
#[test]
fn an_end_whose_note_is_unreadable_has_the_usual_grace() {
    let mut script = Script::new(&["ba"]);
    let journal = Content::Bytes(record("ba", "k").encode().unwrap());
    let found = Found { journal, guarded: true, end: Content::NoFile, ..Found::default() };
    let judged = judge("ba", &found, &Boot { id: "boot-1".into(), data_id: "di-1".into() });
    script.step(Input::Looked { backend: "ba".into(), judged: Some(Box::new(judged)) }).greeted("ba");
    let wanted = script.wanted("ba").map(|desired| (desired.end, desired.kill_at));
    assert_eq!(wanted, Some((Some(Soft), START + RunOptions::default().grace_ms())));
}

#[test]
fn a_backend_that_turns_out_to_be_finished_delays_its_key_no_more() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), None);
    script.spawn("bb", "key-ba").does_nothing();
    script.step(Input::GuardEnded { backend: "ba".into() });
    script.looked("ba", DirVerdict::Finished, None);
    script.spawn("bb", "key-ba").created("bb");
    assert!(script.starts("bb"));
}

#[test]
fn a_guard_that_is_to_kill_and_does_not_greet_is_killed() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), None).terminate("ba", Hard);
    assert_eq!(script.acknowledged(), [""; 0]);
    script.noted("ba", Hard);
    assert_eq!(script.acknowledged(), ["end-ba-Hard"]);
    script.after(1_000);
    assert!(script.effects.contains(&Effect::EndLeft { backend: "ba".into() }));
    script.step(Input::LeftEnded { backend: "ba".into(), left: Left::Nothing });
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
}

#[test]
fn what_may_run_on_another_machine_is_named_and_never_reported() {
    left_to_its_expiry(DirVerdict::Elsewhere(record("ba", "k")));
}

#[test]
fn what_a_newer_drone_has_started_is_named_and_never_reported() {
    left_to_its_expiry(DirVerdict::Newer(2));
}

/// Nothing of it is started, ended or reported until its key has certainly expired.
fn left_to_its_expiry(verdict: DirVerdict) {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", verdict, None);
    assert!(!script.effects.iter().any(|e| matches!(e, Effect::EndLeft { .. } | Effect::Connect { .. })));
    assert!(script.reported().is_empty());
    assert_eq!(script.page().map(|page| page.backends.len()), Some(1));
    script.terminate("ba", Hard);
    assert!(script.effects.iter().any(|e| matches!(e, Effect::NoteEnd { .. })));
    script.noted("ba", Hard);
    assert_eq!(script.acknowledged(), ["end-ba-Hard"]);
    // The moved key is acquired again once it has expired: nothing here holds it up.
    script.spawn("bb", "k");
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Create(_))));
    script.after(86_400_000);
    assert!(script.effects.contains(&Effect::Forget { backend: "ba".into() }));
}

#[test]
fn what_may_have_left_unmarked_processes_is_never_reported() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", DirVerdict::Unguarded(record("ba", "k")), None);
    assert_eq!(script.page().map(|page| page.backends.len()), Some(1));
    script.step(Input::LeftEnded { backend: "ba".into(), left: Left::Unknown });
    assert!(script.reported().is_empty());
    script.spawn("bb", "k").created("bb");
    script.observe("bb", Observation::MayBeLeft);
    assert!(!script.reported().contains(&BackendStatus::Terminated));
    script.after(50_000);
    let renews = |e: &Effect| matches!(e, Effect::Send(m) if matches!(**m, MessageFromDrone::RenewKeys(_)));
    assert!(!script.effects.iter().any(renews), "their keys have to expire");
}

#[test]
fn another_cluster_waits_for_the_end_of_the_old_ones_backends() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba");
    script.step(Input::Connected { session: 2, handshake: handshake("c-2") });
    assert_eq!(script.wanted("ba").map(|desired| desired.end), Some(Some(Hard)));
    assert!(script.page().is_none(), "nothing is registered before");
    let spawn = spawn_action("k", 8, START, Some("in-2"));
    script.step(action(2, "spawn-bb", "bb", spawn.clone())).does_nothing();
    script.observe("ba", Observation::Gone);
    assert!(script.effects.contains(&Effect::KeepClusterId("c-2".into())));
    script.step(Input::ClusterIdKept { durable: false }).does_nothing();
    script.after(1_000);
    assert_eq!(script.effects, [Effect::KeepClusterId("c-2".into())], "tried again");
    script.step(Input::ClusterIdKept { durable: true });
    assert_eq!(script.page().map(|page| (page.backends.len(), page.last)), Some((0, true)));
    script.step(action(2, "spawn-bb", "bb", spawn)).created("bb");
    assert!(script.starts("bb"));
}

#[test]
fn the_shorter_lease_of_another_cluster_does_not_apply_to_an_adopted_backend() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", guarded("ba"), None);
    let handshake = ControllerHandshake { lease: Some(LeaseConfig::of_ttl(6_000)), ..handshake("c-2") };
    script.step(Input::Connected { session: 2, handshake });
    script.greeted("ba");
    let wanted = script.wanted("ba").expect("the guard gets it");
    assert_eq!(wanted.end, Some(Hard));
    assert!(wanted.expiry_ms >= LEASE.expiry_ms, "{wanted:?}");
}

#[test]
fn a_remnant_delays_a_move_to_another_cluster_only_until_its_key_expires() {
    let mut script = Script::new(&["ba"]);
    script.looked("ba", DirVerdict::Unguarded(record("ba", "k")), None);
    script.step(Input::Connected { session: 2, handshake: handshake("c-2") });
    // A later session does not make it longer.
    script.after(30_000);
    script.step(Input::Connected { session: 3, handshake: handshake("c-2") });
    let moves = Effect::KeepClusterId("c-2".into());
    assert!(!script.after(30_000).effects.contains(&moves));
    assert!(script.after(10_000).effects.contains(&moves), "{:?}", script.effects);
    script.step(Input::ClusterIdKept { durable: true });
    assert_eq!(script.page().map(|page| page.backends.len()), Some(1), "it is still named");
    script.spawn("bb", "other").does_nothing();
    let spawn = spawn_action("other", 8, script.now, Some("in-2"));
    script.step(action(3, "spawn-bb", "bb", spawn)).created("bb");
    assert!(script.starts("bb"));
    script.step(Input::LeftEnded { backend: "ba".into(), left: Left::Nothing });
    assert_eq!(script.reported(), [BackendStatus::Terminated]);
}

#[test]
fn the_load_counts_backends_and_the_time_until_one_would_end() {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba");
    let load = script.agent.load(START + 10_000);
    assert_eq!(load.backends, [(BackendStatus::Loading, 1)].into());
    assert_eq!((load.is_connected, load.lease_left_ms), (true, Some(30_000)));
    // It is asked to end, and killed: no renewal helps it.
    script.terminate("ba", Hard);
    assert_eq!(script.agent.load(START + 10_000).lease_left_ms, None);
}

#[test]
fn a_spawn_keeps_the_mount_of_a_process_and_the_user_of_a_container() {
    use holdfast_api::http::Executable;
    use serde_json::json;
    for (asked, kept) in [
        (json!({"command": ["a"], "mount": "a/b", "user": "root"}), (Some(json!("a/b")), None)),
        (json!({"image": "a", "mount": true, "user": 0}), (None, Some(json!(0)))),
        (json!({"image": "a", "user": null}), (None, None)),
    ] {
        let mut spawn = spawn_action("k", 7, START, Some("in-2"));
        let Action::Spawn { executable, .. } = &mut spawn else { unreachable!("a spawn") };
        *executable = asked;
        let mut script = Script::new(&[]);
        script.step(action(1, "spawn-ba", "ba", spawn));
        let created = script.effects.into_iter().find_map(|effect| match effect {
            Effect::Create(spawn) => match spawn.executable {
                Executable::Process(process) => Some((process.mount, None)),
                Executable::Docker(container) => Some((None, container.user)),
            },
            _ => None,
        });
        assert_eq!(created, Some(kept));
    }
}
