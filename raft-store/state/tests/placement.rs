//! Which drone gets a start, and what is learned from how starts end.

use crate::common::fleet::{BOTH, Fleet, KEEP_MS};
use crate::common::key;
use crate::common::templates::{keep, put, template};
use holdfast_state::backends::{
    BACK_OFF_MS_MIN, BackendReads, CRASH_MS, DEMOTIONS_MAX, PROBE_MS_MIN, Workload,
};
use holdfast_state::entry::Refusal;
use holdfast_state::log::{Command, Sweep};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::TerminationReason::StartupTimeout;
use holdfast_types::{DroneCondition, DroneId, KeyConfig};

fn new_key(fleet: &Fleet, namespace: &str) -> KeyConfig {
    KeyConfig { namespace: namespace.to_owned(), ..key(&fleet.new_name(), "") }
}

/// A program fails on drone 1, and then works on drone 2.
fn demote(fleet: &mut Fleet, namespace: &str, program: &str) {
    let key = new_key(fleet, namespace);
    let failed = fleet.spawn(key.clone(), program, 0, &[1]).unwrap();
    fleet.exit(&failed, 127);
    let next = fleet.spawn(key, program, 0, BOTH).unwrap();
    fleet.ready(&next);
    fleet.exit(&next, 0);
}

/// The drone that gets a new key. Its backend is stopped before it is ready.
fn chosen(fleet: &mut Fleet, namespace: &str, program: &str) -> i32 {
    let key = new_key(fleet, namespace);
    let id = fleet.spawn(key, program, 0, BOTH).unwrap();
    fleet.stop(&id);
    fleet.drone_of(&id)
}

fn demotions(fleet: &Fleet) -> [usize; 2] {
    [1, 2].map(|id| fleet.drone(id).scheduling().demotions.len())
}

fn time_out(fleet: &mut Fleet, id: &str) -> i32 {
    fleet.advance(300_000);
    fleet.kill(id, StartupTimeout);
    fleet.drone_of(id)
}

#[test]
fn a_backend_that_never_became_ready_has_failed_to_start_however_long_it_took() {
    let mut fleet = Fleet::formed();
    for drone in [1, 2] {
        let id = fleet.connect("k", BOTH).unwrap();
        assert_eq!(time_out(&mut fleet, &id), drone);
    }
    assert!(matches!(fleet.connect("k", BOTH), Err(Refusal::BacksOff { failed_starts: 2, .. })));
    assert_eq!(demotions(&fleet), [0, 0], "it has worked nowhere");
    fleet.advance(BACK_OFF_MS_MIN);
    let third = fleet.connect("k", BOTH).unwrap();
    assert_eq!((fleet.drone_of(&third), fleet.backend(&third).never_ready()), (1, 3));
}

#[test]
fn at_level_2_a_slow_failure_changes_nothing() {
    let mut fleet = Fleet::at_level(2);
    for _ in 0..3 {
        let id = fleet.connect("k", BOTH).unwrap();
        assert_eq!(time_out(&mut fleet, &id), 1);
        assert_eq!(fleet.replica.view().last_backend(&key("k", "")).unwrap(), None);
    }
}

#[test]
fn a_backend_of_level_2_that_is_lost_after_a_raise_has_not_failed_to_start() {
    let mut fleet = Fleet::at_level(2);
    for _ in 0..2 {
        let id = fleet.connect("k", BOTH).unwrap();
        fleet.exit(&id, 1);
    }
    fleet.advance(BACK_OFF_MS_MIN);
    let id = fleet.connect("k", BOTH).unwrap();
    fleet.ready(&id);
    fleet.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() });
    fleet.lose(&id);
    fleet.connect("k", BOTH).unwrap();
}

#[test]
fn after_a_failed_start_a_template_or_kept_key_goes_elsewhere() {
    for kept_by in [None, Some("t")] {
        let mut fleet = Fleet::formed();
        fleet.apply(put("t", template()));
        fleet.apply(keep("k", kept_by));
        let first = fleet.start("k", BOTH).unwrap();
        assert_eq!(time_out(&mut fleet, &first), 1);
        if kept_by.is_some() {
            assert!(!fleet.is_due("k"));
            fleet.advance(BACK_OFF_MS_MIN);
            assert!(fleet.is_due("k"));
        }
        let second = fleet.start("k", BOTH).unwrap();
        assert_eq!((fleet.drone_of(&second), demotions(&fleet)), (2, [0, 0]));
        fleet.ready(&second);
        assert!(fleet.drone(1).scheduling().demotion("", &Workload::Template("t".to_owned())).is_some());
    }
}

#[test]
fn a_start_that_was_lost_with_its_drone_goes_elsewhere() {
    let mut fleet = Fleet::formed();
    let lost = fleet.connect("k", BOTH).unwrap();
    fleet.lose(&lost);
    let next = fleet.connect("k", BOTH).unwrap();
    fleet.ready(&next);
    assert_eq!((fleet.drone_of(&lost), fleet.drone_of(&next), demotions(&fleet)), (1, 2, [1, 0]));
}

#[test]
fn after_a_clean_exit_a_connect_starts_at_once() {
    let mut fleet = Fleet::formed();
    for becomes_ready in [false, false, false, true, true, true] {
        let id = fleet.connect("k", &[1]).unwrap();
        if becomes_ready {
            fleet.ready(&id);
        }
        fleet.exit(&id, 0);
    }
    let id = fleet.connect("k", BOTH).unwrap();
    assert_eq!(fleet.drone_of(&id), 1);
}

#[test]
fn a_demotion_is_for_one_namespace_and_workload() {
    let mut fleet = Fleet::formed();
    demote(&mut fleet, "a", "node");
    assert_eq!(chosen(&mut fleet, "a", "node"), 2);
    assert_eq!(chosen(&mut fleet, "b", "node"), 1);
    assert_eq!(chosen(&mut fleet, "a", "python"), 1);
    let key = new_key(&fleet, "a");
    assert!(fleet.spawn(key, "node", 0, &[1]).is_ok(), "a demoted drone is better than none");
}

#[test]
fn no_drone_is_demoted_for_another_version_or_program_or_for_a_start_that_was_stopped() {
    let mut fleet = Fleet::formed();
    fleet.apply(put("t", template()));
    let old = fleet.start("version", &[1]).unwrap();
    fleet.exit(&old, 1);
    fleet.apply(put("t", template()));
    let new = fleet.start("version", &[2]).unwrap();
    fleet.ready(&new);

    let typo = fleet.spawn(key("program", ""), "ndoe", 0, &[1]).unwrap();
    fleet.exit(&typo, 127);
    let corrected = fleet.spawn(key("program", ""), "node", 0, &[2]).unwrap();
    fleet.ready(&corrected);

    let stopped = fleet.connect("stopped", &[1]).unwrap();
    fleet.stop(&stopped);
    let again = fleet.connect("stopped", &[2]).unwrap();
    fleet.ready(&again);
    assert_eq!(demotions(&fleet), [0, 0]);
}

#[test]
fn a_demoted_drone_gets_probes_at_growing_pauses_until_one_works() {
    let mut fleet = Fleet::formed();
    demote(&mut fleet, "a", "node");
    for seconds in [30, 60, 120, 240, 300, 300] {
        fleet.advance(seconds * 1000 - 1);
        assert_eq!(chosen(&mut fleet, "a", "node"), 2, "before {seconds} s");
        fleet.advance(1);
        assert_eq!([(); 2].map(|()| chosen(&mut fleet, "a", "node")), [1, 2], "after {seconds} s");
    }
    fleet.advance(300_000);
    let key = new_key(&fleet, "a");
    let probe = fleet.spawn(key, "node", 0, BOTH).unwrap();
    fleet.ready(&probe);
    fleet.exit(&probe, 0);
    assert_eq!((demotions(&fleet), chosen(&mut fleet, "a", "node")), ([0, 0], 1));
}

#[test]
fn a_restarted_drone_gets_its_probe_at_once() {
    let mut fleet = Fleet::formed();
    demote(&mut fleet, "a", "node");
    fleet.advance(PROBE_MS_MIN / 2);
    fleet.register(1, "i2");
    assert_eq!([(); 2].map(|()| chosen(&mut fleet, "a", "node")), [1, 2]);
}

#[test]
fn a_tenant_with_many_demotions_displaces_only_its_own() {
    let mut fleet = Fleet::formed();
    demote(&mut fleet, "modest", "node");
    for number in 0..DEMOTIONS_MAX {
        demote(&mut fleet, "greedy", &format!("p{number}"));
    }
    assert_eq!(demotions(&fleet), [DEMOTIONS_MAX, 0]);
    assert_eq!(chosen(&mut fleet, "modest", "node"), 2);
    assert_eq!(["p0", "p1"].map(|program| chosen(&mut fleet, "greedy", program)), [1, 2]);
}

#[test]
fn its_own_checks_demote_a_drone_for_everyone() {
    for condition in [
        DroneCondition { problem: Some("the disk is full".to_owned()), ..DroneCondition::default() },
        DroneCondition { is_short_of_memory: true, ..DroneCondition::default() },
        DroneCondition { ip: Some([127, 0, 0, 1].into()), ..DroneCondition::default() },
    ] {
        let mut fleet = Fleet::formed();
        let session = "an earlier one".to_owned();
        fleet.apply(Command::DroneCondition { drone_id: DroneId(1), session, condition: condition.clone() });
        assert_eq!(chosen(&mut fleet, "a", "node"), 1);
        fleet.set_condition(1, condition.clone());
        assert_eq!(
            ["a", "b"].map(|namespace| chosen(&mut fleet, namespace, "node")),
            [2, 2],
            "{condition:?}"
        );
        let last_resort = fleet.connect("k", &[1]).unwrap();
        fleet.stop(&last_resort);
        fleet.set_condition(1, DroneCondition::default());
        assert_eq!(chosen(&mut fleet, "a", "node"), 1);
    }
}

#[test]
fn a_drone_that_has_the_memory_is_preferred_and_max_memory_is_a_limit() {
    let mut fleet = Fleet::formed();
    let capacity = DroneCondition { memory_bytes: Some(100), ..DroneCondition::default() };
    fleet.set_condition(1, capacity.clone());
    for name in ["x", "y", "z"] {
        fleet.connect(name, &[2]).unwrap();
    }
    let ids = [("a", 60), ("b", 41), ("c", 40)]
        .map(|(name, bytes)| fleet.spawn(key(name, ""), "", bytes, BOTH).unwrap());
    assert_eq!(ids.each_ref().map(|id| fleet.drone_of(id)), [1, 2, 1]);
    let overcommitted = fleet.spawn(key("d", ""), "", 10, &[1]).unwrap();
    assert_eq!([1, 2].map(|id| fleet.drone(id).scheduling().declared_bytes), [110, 41]);

    fleet.set_condition(1, DroneCondition { limits_memory: true, ..capacity });
    fleet.stop(&overcommitted);
    assert_eq!(fleet.spawn(key("e", ""), "", 1, &[1]), Err(Refusal::NoDrone));
    assert!(fleet.connect("without a limit", &[1]).is_ok());
    fleet.exit(&ids[0], 0);
    assert!(fleet.spawn(key("e", ""), "", 60, &[1]).is_ok());
}

#[test]
fn crashes_are_counted_until_a_backend_lives_for_long() {
    let mut fleet = Fleet::formed();
    for (crashes, drone) in [(1, 1), (2, 2), (3, 1)] {
        let id = fleet.connect("k", BOTH).unwrap();
        fleet.ready(&id);
        fleet.advance(11_000);
        fleet.exit(&id, 1);
        assert_eq!((fleet.backend(&id).crashes(fleet.now_ms), fleet.drone_of(&id)), (crashes, drone));
    }
    let id = fleet.connect("k", BOTH).unwrap();
    fleet.ready(&id);
    assert_eq!((fleet.backend(&id).crashes(fleet.now_ms), demotions(&fleet)), (3, [0, 0]));
    fleet.advance(CRASH_MS);
    assert_eq!(fleet.backend(&id).crashes(fleet.now_ms), 0);
    fleet.exit(&id, 1);
    assert_eq!(fleet.backend(&id).crashes(fleet.now_ms), 0);
}

#[test]
fn the_backends_of_a_key_are_found_newest_first_until_they_are_swept() {
    let found = |fleet: &Fleet, limit| -> Vec<String> {
        let backends = fleet.replica.view().backends_of_key(&key("k", ""), limit).unwrap();
        backends.into_iter().map(|(id, _)| id).collect()
    };
    let mut fleet = Fleet::formed();
    let mut ids = Vec::new();
    for _ in 0..3 {
        let id = fleet.connect("k", BOTH).unwrap();
        ids.insert(0, id.clone());
        assert_eq!(found(&fleet, 10), ids, "while it is held");
        fleet.advance(1_000);
        fleet.stop(&id);
        assert_eq!(found(&fleet, 10), ids, "while it is free");
    }
    assert_eq!(found(&fleet, 2), ids[..2]);
    for (ms, left) in [(KEEP_MS - 1, 1), (1, 0)] {
        fleet.advance(ms);
        fleet.apply(Command::Sweep(Sweep { keys: Vec::new(), records: true }));
        assert_eq!(found(&fleet, 10), ids[..left]);
    }
}
