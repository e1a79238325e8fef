//! Members of two versions apply the same log alike.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, idempotent, key, plain, register, spawn, stamp,
};
use holdfast_core::apply::{Position, apply_encoded};
use holdfast_core::codec::{FORMAT_LEVEL_MAX, encode};
use holdfast_core::command::Command;
use holdfast_core::kv::Txn;
use holdfast_core::outcome::{Outcome, Refusal};

fn formed() -> Replica {
    let mut replica = Replica::default();
    replica.members(1, &[1, 2, 3]);
    replica.apply(1, stamp(1_000), &plain(form(LEASE, 3_600_000)));
    replica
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
    let mut unknown = encode(&plain(Command::Tick));
    unknown[1] = 250;
    let mut txn = Txn::new(&replica.state);
    let at = Position { term: 1, index: replica.index + 1 };
    let applied = apply_encoded(&mut txn, at, stamp(2_000), &unknown).unwrap();
    assert_eq!(applied.outcome, Outcome::Refused(Refusal::LevelTooLow));
    let writes = txn.into_writes();
    assert_eq!(replica.apply(1, stamp(2_000), &plain(Command::Tick)).1, writes);
}

#[test]
fn a_level_beyond_this_program_stops_the_replica() {
    let replica = formed();
    let raise = Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX + 1, members: vec![1, 2, 3] };
    let mut txn = Txn::new(&replica.state);
    let at = Position { term: 1, index: replica.index + 1 };
    let error = apply_encoded(&mut txn, at, stamp(2_000), &encode(&plain(raise))).unwrap_err().to_string();
    let wanted = format!("which reads up to {FORMAT_LEVEL_MAX}");
    assert!(error.starts_with("the log sets the format level") && error.ends_with(&wanted), "{error}");
}
