//! A template's namespaces and the revocations of its key URLs against a model. [`Fleet`] checks after each entry that the counts
//! are those of the rows.

use crate::common::alarms::ring;
use crate::common::fleet::{BOTH, Fleet};
use crate::common::key;
use crate::common::templates::{
    CONNECT, end_trial, limited_to, placed, put, revocation, roll_back, start, template, try_template,
};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_state::access::{RevocationReads, issuer_id};
use holdfast_state::alarms::AlarmCommand;
use holdfast_state::backends::BACK_OFF_MS_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::{Template, TemplateReads, VersionReads};
use holdfast_types::{AccessGrant, AccessRole, KeyConfig, KeyName};
use proptest::prelude::*;
use proptest::sample::{Index, select, subsequence};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeMap;

type Name = &'static str;

/// Each has one key. One begins with another, so that a comparison of prefixes shows.
const NAMESPACES: [Name; 3] = ["", "a", "ab"];
/// Of the access tokens that issue key URLs.
const DIGESTS: [Name; 2] = ["0123456789abcdef00", "fedcba987654321000"];

/// Whose tokens these are. For a revocation, `None` means everyone's.
#[derive(Debug, Clone, Copy)]
struct Scope {
    namespace: Name,
    user: Option<Name>,
    digest: Option<Name>,
}

#[derive(Debug, Clone)]
enum Op {
    Put(Option<Vec<Name>>),
    Try(Option<Vec<Name>>),
    Release,
    RollBack(Index),
    Keep(Name),
    /// Sets an alarm and rings it.
    Wake(Name),
    /// The leader proposes starts until nothing is due.
    Lead,
    Connect(Name),
    End(Name),
    Issue(Scope),
    /// A request to one of the key URLs.
    Visit(Index),
    Revoke(Scope, bool),
}

fn op() -> impl Strategy<Value = Op> {
    let namespace = || select(NAMESPACES.to_vec());
    let served = || prop::option::weighted(0.8, subsequence(NAMESPACES.to_vec(), 0..=2));
    let scope = || {
        // The empty name is the one whose row is closest to those of issuers.
        let user = prop::option::of(select(vec!["ann", ""]));
        (namespace(), user, prop::option::weighted(0.8, select(DIGESTS.to_vec())))
            .prop_map(|(namespace, user, digest)| Scope { namespace, user, digest })
    };
    prop_oneof![
        3 => served().prop_map(Op::Put),
        3 => served().prop_map(Op::Try),
        2 => Just(Op::Release),
        1 => any::<Index>().prop_map(Op::RollBack),
        1 => namespace().prop_map(Op::Keep),
        1 => namespace().prop_map(Op::Wake),
        3 => Just(Op::Lead),
        4 => namespace().prop_map(Op::Connect),
        6 => namespace().prop_map(Op::End),
        4 => scope().prop_map(Op::Issue),
        4 => any::<Index>().prop_map(Op::Visit),
        3 => (scope(), any::<bool>()).prop_map(|(scope, closes)| Op::Revoke(scope, closes)),
    ]
}

fn key_in(namespace: &str) -> KeyConfig {
    KeyConfig { namespace: namespace.to_owned(), ..key("k", "") }
}

fn serving(namespaces: Option<&[Name]>) -> Template {
    namespaces.map_or_else(template, limited_to)
}

#[derive(Clone, Copy)]
struct Url {
    scope: Scope,
    issued_index: u64,
    is_revoked: bool,
}

#[derive(Default)]
struct World {
    fleet: Fleet,
    /// The namespaces of each version.
    versions: BTreeMap<u64, Option<Vec<Name>>>,
    urls: Vec<Url>,
    /// What has happened.
    events: Vec<&'static str>,
}

impl World {
    fn new() -> Self {
        let mut world = Self { fleet: Fleet::formed(), ..Self::default() };
        for digest in DIGESTS {
            world.fleet.apply(Command::CreateAccessToken {
                digest: digest.to_owned(),
                name: digest.to_owned(),
                grant: AccessGrant { role: AccessRole::Connect, drone: None, namespace: None },
                expires_in_ms: None,
                templates: None,
            });
        }
        world.step(&Op::Put(None));
        world
    }

    /// Which version is current is checked by the model of versions.
    fn current(&self) -> u64 {
        self.fleet.replica.view().template("t").unwrap().unwrap().version
    }

    fn serves(&self, version: u64, namespace: Name) -> bool {
        self.versions[&version].as_ref().is_none_or(|only| only.contains(&namespace))
    }

    fn step(&mut self, op: &Op) {
        match op {
            Op::Put(only) => self.store(put("t", serving(only.as_deref())), only.clone()),
            Op::Try(only) => self.store(try_template("t", serving(only.as_deref()), None, 0), only.clone()),
            Op::Release => {
                self.fleet.advance(1);
                if let Some(trial) = self.fleet.replica.view().trial("t").unwrap() {
                    self.fleet.apply(end_trial("t", trial.version, true));
                }
            }
            Op::RollBack(which) => {
                let versions = self.fleet.replica.view().template_versions("t").unwrap();
                let to = versions[which.index(versions.len())].0;
                self.store(roll_back("t", self.current(), to, None), self.versions[&to].clone());
            }
            &Op::Keep(namespace) => {
                self.ask(namespace, Command::Keep { key: key_in(namespace), template: Some("t".to_owned()) });
            }
            &Op::Wake(namespace) => {
                let wake = AlarmCommand::Wake { key: key_in(namespace), template: "t".to_owned(), at_ms: 1 };
                self.ask(namespace, Command::Alarm(wake));
                self.fleet.apply(ring(1));
            }
            Op::Lead => self.lead(),
            &Op::Connect(namespace) => {
                let is_missing = self.start(namespace, CONNECT) == missing();
                assert_eq!(is_missing, !self.serves(self.current(), namespace));
            }
            &Op::End(namespace) => {
                let held = self.fleet.replica.view().key(KeyName { namespace, name: "k" }).unwrap();
                if let Some(id) = held.as_ref().and_then(KeyRecord::backend_id) {
                    self.fleet.stop(id);
                }
            }
            &Op::Issue(scope) => {
                let issued_index = self.fleet.replica.index;
                self.urls.push(Url { scope, issued_index, is_revoked: false });
            }
            Op::Visit(_) if self.urls.is_empty() => {}
            Op::Visit(which) => self.visit(self.urls[which.index(self.urls.len())]),
            &Op::Revoke(scope, closes) => self.revoke(scope, closes),
        }
    }

    fn store(&mut self, command: Command, namespaces: Option<Vec<Name>>) {
        let Outcome::Stored { version, .. } = self.fleet.apply(command) else { panic!("not stored") };
        self.versions.insert(version, namespaces);
    }

    fn ask(&mut self, namespace: Name, command: Command) {
        let is_missing = self.fleet.apply(command) == missing();
        assert_eq!(is_missing, !self.serves(self.current(), namespace));
    }

    fn start(&mut self, namespace: Name, by: Starter) -> Outcome {
        let tried = self.fleet.replica.view().trial("t").unwrap().map(|trial| trial.version);
        let command = start(key_in(namespace), "t", by, &self.fleet.new_name(), BOTH);
        let outcome = self.fleet.apply(placed(command, 0, tried));
        if let Outcome::Acquired(holder) = &outcome {
            let version = self.fleet.backend(&holder.backend_id).template_version().unwrap();
            assert!(
                self.serves(version, namespace) && self.serves(self.current(), namespace),
                "a key was started outside the namespaces: {namespace:?}, {:?}",
                self.versions
            );
            self.events.push(if Some(version) == tried { "started on trial" } else { "started" });
            self.fleet.ready(&holder.backend_id);
        }
        outcome
    }

    /// The leader sees only the first key of a queue, so one that stayed there would block the others.
    fn lead(&mut self) {
        self.fleet.advance(BACK_OFF_MS_MAX);
        for queue in [StartQueue::Kept, StartQueue::Alarms] {
            let mut proposed = Vec::new();
            loop {
                let due =
                    self.fleet.replica.view().due_keys(queue, "t", self.current(), self.fleet.now_ms, 1);
                let Some(due) = due.unwrap().pop() else { break };
                let namespace = NAMESPACES.into_iter().find(|it| *it == due.namespace).unwrap();
                assert!(!proposed.contains(&namespace), "the leader proposes {namespace:?} again");
                proposed.push(namespace);
                if self.start(namespace, Starter::Leader) == Outcome::Updated(true) {
                    self.events.push("left out");
                }
            }
        }
        let view = self.fleet.replica.view();
        for namespace in NAMESPACES {
            if view.key_rules(KeyName { namespace, name: "k" }).unwrap().keep.is_some()
                && self.serves(self.current(), namespace)
            {
                assert!(
                    view.key(KeyName { namespace, name: "k" }).unwrap().is_some(),
                    "invariant 13: {namespace:?} is down"
                );
            }
        }
    }

    fn visit(&mut self, Url { scope, issued_index, is_revoked, .. }: Url) {
        let (user, issuer) = (scope.user.map(str::to_owned), scope.digest.map(str::to_owned));
        let by = Starter::Url { user, issuer, issued_index, expires_at_ms: u64::MAX };
        let is_void = self.start(scope.namespace, by) == Outcome::Refused(Refusal::UrlRevoked);
        assert_eq!(is_void, is_revoked || !self.serves(self.current(), scope.namespace), "{scope:?}");
        self.events.push(if is_revoked { "visited by a revoked URL" } else { "visited" });
    }

    fn revoke(&mut self, by: Scope, closes: bool) {
        let command = revocation(&key_in(by.namespace), by.user, by.digest.map(issuer_id), closes);
        assert_eq!(self.fleet.apply(command), Outcome::Updated(true));
        let view = self.fleet.replica.view();
        for url in &mut self.urls {
            let Scope { namespace, user, digest } = url.scope;
            if namespace == by.namespace && (by.user.is_none() || by.user == user) {
                let is_covered = by.digest.is_none() || by.digest == digest;
                url.is_revoked |= is_covered;
                self.events.push(if is_covered { "revoked" } else { "spared as another issuer's" });
            }
            let (key, issuer) = (key_in(namespace), digest.map(issuer_id));
            let found = view.is_revoked(&key, user, issuer, url.issued_index).unwrap();
            assert_eq!(found, url.is_revoked, "{:?} after {by:?}", url.scope);
        }
    }
}

fn missing() -> Outcome {
    Outcome::Refused(Refusal::NoSuchTemplate("t".to_owned()))
}

#[test]
fn no_key_starts_outside_its_namespaces_and_no_issuer_revokes_for_another() {
    let (mut runner, mut events) = (TestRunner::deterministic(), Vec::new());
    let runs = prop::collection::vec(op(), 40..80);
    for _ in 0..150 {
        let mut world = World::new();
        for op in &runs.new_tree(&mut runner).unwrap().current() {
            world.step(op);
        }
        events.append(&mut world.events);
    }
    for event in [
        "started",
        "started on trial",
        "left out",
        "visited",
        "visited by a revoked URL",
        "revoked",
        "spared as another issuer's",
    ] {
        let count = events.iter().filter(|it| **it == event).count();
        assert!(count >= 10, "only {count} times: {event}");
    }
}
