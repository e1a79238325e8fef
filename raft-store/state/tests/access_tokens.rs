//! The index of access tokens by name changes what a command reads, and nothing of what it decides.

use crate::common::access_tokens::count;
use crate::common::{LEASE, Replica, form, plain, stamp, tables_agree, with_level};
use holdfast_state::access::ACCESS_TOKENS_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Command, SweepReads, apply};
use holdfast_state::machines::{Join, MachineCommand};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{MemState, Position, ReadState, Row, StateError, Table, Txn};
use holdfast_types::machine::{MachineRole, ProgramToken};
use holdfast_types::{AccessGrant, AccessRole};
use std::cell::Cell;

fn at_level(level: u32) -> Replica {
    let mut replica = Replica::default();
    run(&mut replica, with_level(form(LEASE, 0), level));
    replica
}

fn run(replica: &mut Replica, command: Command) -> Outcome {
    let outcome = replica.apply(1, stamp(0), &plain(command)).0.outcome;
    tables_agree(&replica.state);
    outcome
}

fn create_as(role: AccessRole, name: &str, digest: &str, expires_in_ms: Option<u64>) -> Command {
    let digest = digest.to_owned();
    let name = name.to_owned();
    let grant = AccessGrant { role, drone: None, namespace: None };
    Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates: None }
}

fn create(name: &str, digest: &str) -> Command {
    create_as(AccessRole::Connect, name, digest, None)
}

fn revoke(name: &str) -> Command {
    Command::RevokeAccessToken { name: name.to_owned() }
}

fn exists(name: &str) -> Outcome {
    Outcome::Refused(Refusal::AccessTokenExists(name.to_owned()))
}

#[test]
fn the_first_token_after_a_raise_indexes_all_names() {
    let mut replica = at_level(2);
    for name in ["a", "b", "c"] {
        assert_eq!(run(&mut replica, create(name, &format!("hash of {name}"))), Outcome::Done);
    }
    let raise = Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() };
    assert_eq!(run(&mut replica, raise), Outcome::Updated(true));
    assert_eq!(run(&mut replica, create("a", "other")), exists("a"));
    assert_eq!(run(&mut replica, revoke("c")), Outcome::Updated(true));
    assert_eq!(count(&replica.state), None);

    assert_eq!(run(&mut replica, create("d", "hash of d")), Outcome::Done);
    assert_eq!(count(&replica.state), Some(3));
    assert_eq!(run(&mut replica, create("a", "other")), exists("a"));
    assert_eq!(run(&mut replica, create("e", "hash of a")), exists("e"));
    assert_eq!(run(&mut replica, revoke("b")), Outcome::Updated(true));
    assert_eq!(run(&mut replica, revoke("b")), Outcome::Refused(Refusal::NoSuchAccessToken("b".to_owned())));
    assert_eq!(count(&replica.state), Some(2));
}

struct CountingScans<'a> {
    state: &'a MemState,
    scans: Cell<usize>,
}

impl ReadState for CountingScans<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.state.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.scans.set(self.scans.get() + 1);
        self.state.scan(table, start, end, limit)
    }
}

#[test]
fn only_the_revocation_of_an_administrator_scans_the_tokens() {
    let mut replica = at_level(FORMAT_LEVEL_MAX);
    run(&mut replica, create_as(AccessRole::Admin, "root", "hash of root", None));
    run(&mut replica, create("ci", "hash of ci"));
    for (command, expected, scans) in [
        (create("web", "hash of web"), Outcome::Done, false),
        (create("ci", "other"), exists("ci"), false),
        (revoke("ci"), Outcome::Updated(true), false),
        (revoke("root"), Outcome::Refused(Refusal::LastAdmin), true),
    ] {
        let state = CountingScans { state: &replica.state, scans: Cell::new(0) };
        let at = Position { term: 1, index: replica.index + 1 };
        let proposal = plain(command);
        let applied = apply(&mut Txn::new(&state), at, stamp(0), &proposal).unwrap();
        assert_eq!((applied.outcome, state.scans.get() > 0), (expected, scans), "{proposal:?}");
    }
}

#[test]
fn the_number_of_indexed_tokens_is_limited() {
    let mut replica = at_level(FORMAT_LEVEL_MAX);
    for name in (0..ACCESS_TOKENS_MAX).map(|number| number.to_string()) {
        assert_eq!(replica.apply(1, stamp(0), &plain(create(&name, &name))).0.outcome, Outcome::Done);
    }
    let full = Outcome::Refused(Refusal::Full("the number of access tokens".to_owned()));
    assert_eq!(run(&mut replica, create("last", "last")), full);
    assert_eq!(run(&mut replica, revoke("0")), Outcome::Updated(true));
    assert_eq!(run(&mut replica, create("last", "last")), Outcome::Done);
}

#[test]
fn the_sweep_of_an_expired_token_frees_its_name() {
    let mut replica = at_level(FORMAT_LEVEL_MAX);
    run(&mut replica, create_as(AccessRole::Connect, "ci", "first", Some(1_000)));
    assert_eq!(run(&mut replica, create("ci", "second")), exists("ci"));
    let sweep = replica.view().due_sweep(1_000).unwrap().unwrap();
    replica.apply(1, stamp(1_000), &plain(sweep));
    tables_agree(&replica.state);
    assert_eq!(count(&replica.state), Some(0));
    assert_eq!(run(&mut replica, create("ci", "second")), Outcome::Done);
}

#[test]
fn a_join_that_gives_one_digest_twice_counts_one_token() {
    let mut replica = at_level(FORMAT_LEVEL_MAX);
    let text = str::to_owned;
    run(&mut replica, create("ci", "hash of ci"));
    let roles = [MachineRole::Drone, MachineRole::Proxy];
    let join_token = MachineCommand::CreateJoinToken {
        digest: text("j1"),
        name: text("first"),
        roles: roles.into(),
        controllers: 0,
        expires_in_ms: 60_000,
    };
    let join = MachineCommand::Join(Join {
        join_token: text("j1"),
        digest: text("m1"),
        name: text("one"),
        address: text("10.0.0.1"),
        cluster: text("c"),
        roles: roles.into(),
        tokens: vec![(ProgramToken::Drone, text("same")), (ProgramToken::Proxy, text("same"))],
    });
    for (command, tokens) in [(join_token, 1), (join, 2), (MachineCommand::Remove { digest: text("m1") }, 1)]
    {
        assert_eq!(run(&mut replica, Command::Machine(Box::new(command))), Outcome::Updated(true));
        assert_eq!(count(&replica.state), Some(tokens));
    }
}
