//! A reload while backends are starting.

use super::script::Script;
use super::*;
use crate::agent::reload::{QUICK_START_MS, RELOAD_MS_MAX};

fn exits(script: &mut Script) -> bool {
    script.agent.has_stopped(script.now)
}

fn creates(script: &Script) -> bool {
    script.effects.iter().any(|effect| matches!(effect, Effect::Create(_)))
}

/// A drone that was told to reload while `ba` is loading.
fn reloading() -> Script {
    let mut script = Script::new(&[]);
    script.spawn("ba", "k").created("ba").step(Input::Leave);
    script
}

#[test]
fn a_reload_waits_until_a_start_has_reached_its_guard() {
    let mut script = Script::new(&[]);
    assert!(!exits(script.spawn("ba", "k").step(Input::Leave)));
    assert!(!exits(script.created("ba")));
    assert!(!exits(script.observe("ba", Observation::Starting).after(20_000).step(Input::Leave)));
    assert!(exits(script.observe("ba", Observation::Started)));
    assert!(script.agent.exits_for_reload());
}

#[test]
fn a_reload_leaves_new_spawns_to_the_next_drone_unless_they_would_wait_too_long() {
    let mut script = reloading();
    assert!(!creates(script.spawn("bb", "l")));
    assert!(script.acknowledged().is_empty());
    let near_its_deadline = spawn_action("m", 7, START - 30_000, Some("in-2"));
    assert!(creates(script.step(action(1, "spawn-bc", "bc", near_its_deadline))));

    let mut script = reloading();
    assert!(creates(script.after(QUICK_START_MS).spawn("bb", "l")));
    assert!(!exits(script.created("bb").observe("ba", Observation::Started)));
    assert!(exits(script.observe("bb", Observation::Started)));
}

#[test]
fn a_reload_does_not_wait_forever_for_a_disk_or_a_start() {
    let mut script = Script::new(&[]);
    assert!(exits(script.spawn("ba", "k").step(Input::Leave).after(QUICK_START_MS)));

    let mut script = Script::new(&[]);
    let mut spawn = spawn_action("k", 7, START, Some("in-2"));
    if let Action::Spawn { executable, key, .. } = &mut spawn {
        let lease = LeaseConfig::of_ttl(600_000);
        *executable = RunOptions { lease: Some(lease), ..RunOptions::default() }.with(executable.take());
        key.deadlines = lease.deadlines(START);
    }
    script.step(action(1, "spawn-ba", "ba", spawn)).created("ba").step(Input::Leave);
    assert!(!exits(script.after(RELOAD_MS_MAX - 1)));
    assert!(exits(script.after(1)));
}

#[test]
fn a_stop_replaces_a_reload_that_waits() {
    let mut script = reloading();
    assert!(script.step(Input::Stop).wanted("ba").unwrap().end.is_some());
    assert!(!exits(&mut script));
    assert!(exits(script.step(Input::Leave)));
}
