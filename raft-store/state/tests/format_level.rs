//! Entries of old format levels are applied as they were, and a level refuses what it does not have.

use crate::codec::{
    commands_of_copies, commands_of_level_4_for_operators, commands_of_paged_saves, launch, launching,
    proposals_of_level_3,
};
use crate::common::old_layouts::{encode_proposal, launch_at};
use crate::common::{
    LEASE, Replica, acquire, confined, form, heartbeat, idempotent, key, plain, register, resuming, spawn,
    stamp, with_leases, with_level, with_ttl,
};
use holdfast_state::backends::BackendReads;
use holdfast_state::drones::RegisterDrone;
use holdfast_state::entry::{Outcome, Refusal, SWEEP_RECORDS_MAX};
use holdfast_state::log::{Command, Proposal, apply_encoded};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MAX, FORMAT_LEVEL_MIN, encode_at};
use holdfast_tables::old_levels::FORMAT_LEVEL_EXTENSIBLE;
use holdfast_tables::{Position, Txn};

/// A proposal of version 1 with variant 250.
const UNKNOWN_COMMAND: [u8; 3] = [1, 250, 0];

/// A cluster at level 1.
fn formed() -> Replica {
    let mut replica = Replica::default();
    replica.members(1, &[1, 2, 3]);
    replica.apply(1, stamp(1_000), &plain(with_level(form(LEASE, 3_600_000), FORMAT_LEVEL_FIRST)));
    replica
}

fn raised(mut replica: Replica, level: u32) -> Replica {
    let members = replica.view().member_ids().unwrap().members().to_vec();
    replica.apply(1, stamp(0), &plain(Command::RaiseFormatLevel { level, members }));
    assert_eq!(replica.view().format_level().unwrap(), level);
    replica
}

/// An old log can have the first layout after a raise, from a proposer that lagged. It must have the same effect.
pub fn assert_layouts_agree(replica: &Replica, term: u64, stamp: Stamp, proposal: &Proposal) {
    if replica.view().cluster().unwrap().is_none() {
        return;
    }
    let replica = raised(replica.clone(), FORMAT_LEVEL_MAX);
    let [released, extensible] = [FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MAX]
        .map(|level| replica.clone().apply_bytes(term, stamp, &encode_proposal(proposal, level)));
    assert_eq!(released, extensible, "{proposal:?}");
}

/// These bytes have the effect of a command that no program knows, outcome and checksum included.
fn assert_treated_as_unknown(replica: &Replica, bytes: &[u8]) {
    let apply = |bytes: &[u8]| replica.clone().apply_bytes(1, stamp(2_000), bytes);
    assert_eq!(apply(bytes), apply(&UNKNOWN_COMMAND), "{bytes:?}");
}

/// The checksum is that of commit 1f9606c: never change it.
#[test]
fn every_program_has_the_same_checksum_at_level_1() {
    let mut replica = formed();
    let commands = [
        register("d1", "i1", "s1", true),
        Command::Heartbeats(vec![heartbeat(1, "s1", 5_000)]),
        acquire(key("room", ""), Some(spawn("b1", &[1]))),
        acquire(key("room", ""), None),
    ];
    for (at, command) in commands.into_iter().enumerate() {
        replica.apply(1, stamp(2_000), &idempotent(command, &format!("r{at}"), 1));
    }
    assert_eq!(replica.view().format_level().unwrap(), 1);
    assert_eq!(format!("{:016x}", replica.progress().checksum), "fde44de7e5f2a58b");
}

/// A command of a later level only moves the clock, also in a program that does not know it.
#[test]
fn an_unknown_command_changes_what_a_refused_one_does() {
    let mut replica = formed();
    let (applied, writes) = replica.clone().apply_bytes(1, stamp(2_000), &UNKNOWN_COMMAND);
    assert_eq!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow));
    assert_eq!(replica.apply(1, stamp(2_000), &plain(Command::Tick)).1, writes);
}

/// It is refused by its version byte, whatever follows.
#[test]
fn the_extensible_layout_is_refused_below_its_level() {
    for replica in [Replica::default(), formed(), raised(formed(), 2)] {
        for command in [form(LEASE, 3_600_000), register("d1", "i1", "s1", true), Command::Tick] {
            let bytes = encode_at(&plain(command), FORMAT_LEVEL_EXTENSIBLE);
            assert_treated_as_unknown(&replica, &bytes);
            assert_treated_as_unknown(&replica, &bytes[..2]);
        }
    }
}

#[test]
fn a_field_that_is_set_below_its_level_is_refused() {
    let acquire = acquire(key("room", ""), None);
    let register = register("d1", "i1", "s1", true);
    let Command::RegisterDrone(resumed) = resuming(register.clone(), &["b1"]) else { unreachable!() };
    for (command, level) in [
        (with_ttl(acquire.clone(), 6_000), 2),
        (confined(acquire), 2),
        (with_leases(register), 2),
        (Command::RegisterDrone(resumed.clone()), 2),
        (Command::RegisterDrone(RegisterDrone { own_leases: false, ..resumed }), 3),
    ] {
        let bytes = encode_proposal(&plain(command), level - 1);
        assert_treated_as_unknown(&raised(formed(), level - 1), &bytes);
        let (applied, _) = raised(formed(), level).apply_bytes(1, stamp(2_000), &bytes);
        assert_ne!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow), "{bytes:?}");
    }
}

/// They are refused by their version byte, whatever follows.
#[test]
fn typed_options_are_refused_at_level_3() {
    for (typed, released) in launching(&launch()).into_iter().zip(launching(&launch_at(&launch(), 3))) {
        let bytes = encode_at(&plain(typed), 3);
        assert_eq!(bytes[0], 3);
        assert_treated_as_unknown(&raised(formed(), 3), &bytes);
        assert_treated_as_unknown(&raised(formed(), 3), &bytes[..2]);
        for (level, bytes) in [(4, bytes), (3, encode_at(&plain(released), 3))] {
            let (applied, _) = raised(formed(), level).apply_bytes(1, stamp(2_000), &bytes);
            assert_ne!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow), "{bytes:?}");
        }
    }
}

#[test]
fn the_second_format_of_saves_and_the_built_in_store_are_refused_at_level_3() {
    for (name, command) in [commands_of_paged_saves(), commands_of_copies()].concat() {
        let bytes = encode_at(&plain(command), 3);
        assert_treated_as_unknown(&raised(formed(), 3), &bytes);
        let (applied, _) = raised(formed(), 4).apply_bytes(1, stamp(2_000), &bytes);
        assert_ne!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow), "{name}");
    }
}

#[test]
fn retiring_a_machine_and_raising_the_longest_ttl_are_refused_at_level_3() {
    for (name, command) in commands_of_level_4_for_operators() {
        let bytes = encode_at(&plain(command), 3);
        assert_treated_as_unknown(&raised(formed(), 3), &bytes);
        let (applied, _) = raised(formed(), 4).apply_bytes(1, stamp(2_000), &bytes);
        assert_ne!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow), "{name}");
    }
}

#[test]
fn placement_and_versions_are_refused_at_level_2() {
    for (name, proposal) in proposals_of_level_3() {
        let bytes = encode_at(&proposal, 2);
        assert_treated_as_unknown(&raised(formed(), 2), &bytes);
        let (applied, _) = raised(formed(), 3).apply_bytes(1, stamp(2_000), &bytes);
        assert_ne!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow), "{name}");
    }
}

#[test]
fn raising_level_2_keeps_the_index_of_namespaces_usable() {
    let mut replica = raised(formed(), 2);
    let drone = [register("d1", "i1", "s1", true), Command::Heartbeats(vec![heartbeat(1, "s1", 5_000)])];
    let names = (0..=SWEEP_RECORDS_MAX).map(|number| format!("b{number}"));
    for command in drone.into_iter().chain(names.map(|id| acquire(key(&id, ""), Some(spawn(&id, &[1]))))) {
        let (applied, _) = replica.apply(1, stamp(2_000), &plain(command));
        assert!(!matches!(applied.outcome, Outcome::Refused(_)), "{applied:?}");
    }
    assert!(raised(replica, 3).view().backends_of("", "", None, 1).unwrap().is_some());
}

/// With the product's own encoder, as an old cluster's leader proposes it.
#[test]
fn one_entry_raises_any_level_to_the_lowest_that_serves() {
    let raise = plain(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MIN, members: vec![1, 2, 3] });
    for level in FORMAT_LEVEL_FIRST..FORMAT_LEVEL_MIN {
        let mut replica = raised(formed(), level);
        let (applied, _) = replica.apply_bytes(1, stamp(2_000), &encode_at(&raise, level));
        assert_eq!(applied.outcome, Outcome::Updated(true), "level {level}");
        assert_eq!(replica.view().format_level().unwrap(), FORMAT_LEVEL_MIN);
    }
}

#[test]
fn a_level_beyond_this_program_stops_the_replica() {
    let replica = formed();
    let raise = Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX + 1, members: vec![1, 2, 3] };
    let mut txn = Txn::new(&replica.state);
    let at = Position { term: 1, index: replica.index + 1 };
    let error =
        apply_encoded(&mut txn, at, stamp(2_000), &encode_at(&plain(raise), 1)).unwrap_err().to_string();
    let wanted = format!("which reads up to {FORMAT_LEVEL_MAX}");
    assert!(error.starts_with("the log sets the format level") && error.ends_with(&wanted), "{error}");
}
