//! Alarms against a model, which has every reason for which one may ring, change or disappear. [`Fleet`] checks the invariants of
//! the tables after each entry.

use crate::common::alarms::{by_holder, cancel, ring, wake};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::key;
use crate::common::templates::{CONNECT, keep, put, start, template};
use holdfast_core::command::{Command, Starter};
use holdfast_core::limits::BACK_OFF_MS_MAX;
use holdfast_core::outcome::Refusal;
use holdfast_core::records::{AlarmRecord, KeyRecord};
use holdfast_types::{StartCause, TerminationKind, TerminationReason};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeMap;

type Name = &'static str;

const KEYS: [Name; 3] = ["a", "ab", "b"];
/// Wall-clock times are below this one. With so few, they often coincide.
const TIMES: u64 = 8;

#[derive(Debug, Clone, Copy)]
enum Op {
    Wake(Name, Name, u64),
    Cancel(Name, Option<Name>),
    /// By one of the last backends, which may have lost its key.
    Change(Index, u64, Option<u64>),
    /// By a leader with this wall clock.
    Ring(u64),
    /// The leader starts a key from the template that it is kept with.
    Lead(Name),
    Connect(Name, Name),
    End(Name, End),
    Keep(Name, Option<Name>),
    Allow(Name, bool),
    Put(Name),
    Delete(Name),
    Advance(u64),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    Clean,
    Crash,
    /// It is asked to end, and exits with 0.
    Asked,
    Lost,
}

fn op() -> impl Strategy<Value = Op> {
    let key = || select(KEYS.to_vec());
    // One begins with the other, so that a wrong end of a scan shows.
    let name = || select(vec!["t", "t", "t", "tt"]);
    let end = select(vec![End::Clean, End::Clean, End::Crash, End::Asked, End::Lost]);
    prop_oneof![
        6 => (key(), name(), 0..TIMES).prop_map(|(key, name, at_ms)| Op::Wake(key, name, at_ms)),
        1 => (key(), prop::option::of(name())).prop_map(|(key, only)| Op::Cancel(key, only)),
        5 => (any::<Index>(), 0..6u64, prop::option::weighted(0.7, 0..TIMES))
            .prop_map(|(which, sequence, at_ms)| Op::Change(which, sequence, at_ms)),
        8 => (1..TIMES).prop_map(Op::Ring),
        10 => key().prop_map(Op::Lead),
        3 => (key(), name()).prop_map(|(key, name)| Op::Connect(key, name)),
        10 => (key(), end).prop_map(|(key, end)| Op::End(key, end)),
        2 => (key(), prop::option::weighted(0.4, name())).prop_map(|(key, name)| Op::Keep(key, name)),
        1 => (key(), prop::bool::weighted(0.7)).prop_map(|(key, allow)| Op::Allow(key, allow)),
        3 => name().prop_map(Op::Put),
        1 => name().prop_map(Op::Delete),
        4 => (1..BACK_OFF_MS_MAX).prop_map(Op::Advance),
    ]
}

#[derive(Clone)]
struct Backend {
    id: String,
    key: Name,
    template: Name,
    token: u64,
    is_for_alarm: bool,
    sequence: Option<u64>,
}

#[derive(Default)]
struct World {
    fleet: Fleet,
    /// The first version of each.
    templates: BTreeMap<Name, u64>,
    /// By key: the template with which an operator keeps it.
    kept: BTreeMap<Name, Name>,
    alarms: BTreeMap<Name, AlarmRecord>,
    /// Oldest first.
    backends: Vec<Backend>,
    /// What has happened.
    events: Vec<&'static str>,
}

impl World {
    fn step(&mut self, op: Op) {
        let index = self.fleet.replica.index + 1;
        let command = match op {
            Op::Wake(key, name, at_ms) => {
                if self.kept.get(key).is_none_or(|kept| *kept == name) {
                    self.set(key, name, at_ms, index);
                }
                wake(key, name, at_ms)
            }
            Op::Cancel(key, only) => {
                self.alarms.retain(|of, alarm| *of != key || only.is_some_and(|only| alarm.template != only));
                cancel(key, only)
            }
            Op::Change(which, sequence, at_ms) => return self.change(which, sequence, at_ms),
            Op::Ring(wall_ms) => {
                for alarm in self.alarms.values_mut().filter(|alarm| alarm.at_ms <= wall_ms) {
                    alarm.rung_index.get_or_insert(index);
                }
                if !self.fleet.replica.view().alarm_counts().unwrap().should_ring(wall_ms) {
                    return;
                }
                ring(wall_ms)
            }
            Op::Lead(key) => {
                let of_alarm = self.templates.keys().find(|name| self.is_due(key, name));
                let name = self.kept.get(key).or(of_alarm).copied().unwrap_or("t");
                return self.start(key, name, Starter::Leader);
            }
            Op::Connect(key, name) => return self.start(key, name, CONNECT),
            Op::End(key, end) => return self.end(key, end),
            Op::Keep(key, Some(name)) => {
                if self.templates.contains_key(name) {
                    self.kept.insert(key, name);
                }
                keep(key, Some(name))
            }
            Op::Keep(key, None) => {
                self.kept.remove(key);
                self.alarms.retain(|of, alarm| *of != key || alarm.rung_index.is_none());
                keep(key, None)
            }
            Op::Allow(key, allow) => {
                Command::SetAllowRenew { namespace: String::new(), name: key.to_owned(), allow }
            }
            Op::Put(name) => {
                self.templates.entry(name).or_insert(index);
                put(name, template())
            }
            Op::Delete(name) => {
                if self.kept.values().all(|kept| *kept != name) {
                    self.templates.remove(name);
                    let void = self.alarms.values().filter(|alarm| alarm.template == name);
                    self.events.extend(void.map(|_| "deleted with its template"));
                    self.alarms.retain(|_, alarm| alarm.template != name);
                }
                Command::DeleteTemplate { name: name.to_owned() }
            }
            Op::Advance(ms) => return self.fleet.advance(ms),
        };
        self.fleet.apply(command);
    }

    fn is_due(&self, key: &str, name: &str) -> bool {
        self.alarms.get(key).is_some_and(|alarm| alarm.rung_index.is_some() && alarm.template == name)
    }

    /// Who holds a key is checked by the model of leases.
    fn held(&self, key: Name) -> Option<KeyRecord> {
        self.fleet.replica.view().key("", key).unwrap()
    }

    /// Returns whether the template exists, and did so at the log index `known_at`.
    fn set(&mut self, key: Name, name: Name, at_ms: u64, known_at: u64) -> bool {
        let Some(template_id) = self.templates.get(name).copied().filter(|id| *id < known_at) else {
            return false;
        };
        if self.alarms.get(key).is_none_or(|old| old.template != name || old.at_ms != at_ms) {
            let (template, tag) = (name.to_owned(), String::new());
            self.alarms.insert(key, AlarmRecord { template, template_id, tag, at_ms, rung_index: None });
        }
        true
    }

    fn change(&mut self, which: Index, sequence: u64, at_ms: Option<u64>) {
        if self.backends.is_empty() {
            return;
        }
        let at = self.backends.len() - 1 - which.index(self.backends.len().min(KEYS.len()));
        let Backend { id, key, template, token, sequence: last, .. } = self.backends[at].clone();
        if self.held(key).is_none_or(|held| held.token != token || held.expires_at_ms <= self.fleet.now_ms) {
            self.events.push("changed by a former holder");
        } else if last >= Some(sequence) {
            self.events.push("changed with a stale sequence");
        } else if self.alarms.get(key).is_some_and(|alarm| alarm.template != template) {
            // A refusal does not use up the number.
            self.backends[at].sequence = if at_ms.is_none() { Some(sequence) } else { last };
        } else if at_ms.is_none_or(|at_ms| self.set(key, template, at_ms, token)) {
            self.alarms.retain(|of, _| *of != key || at_ms.is_some());
            self.backends[at].sequence = Some(sequence);
            self.events.push("changed by its holder");
        }
        let drone_id = self.fleet.drone_of(&id);
        self.fleet.apply(by_holder(drone_id, &id, token, sequence, at_ms));
    }

    fn start(&mut self, name: Name, template: Name, by: Starter) {
        if self.held(name).is_some_and(|held| held.expires_at_ms > self.fleet.now_ms) {
            return;
        }
        let is_for_alarm = self.is_due(name, template);
        let is_kept = self.kept.get(name).map_or(is_for_alarm, |kept| *kept == template);
        let is_allowed = is_kept || by != Starter::Leader;
        let command = start(key(name, ""), template, by, &self.fleet.new_name(), BOTH);
        match self.fleet.acquired(command) {
            Ok(id) => {
                assert!(is_allowed, "the leader has started {name}, which is not kept");
                assert_eq!(self.fleet.backend(&id).start.unwrap().cause == StartCause::Alarm, is_for_alarm);
                let token = self.fleet.replica.index;
                self.fleet.ready(&id);
                self.backends.push(Backend { id, key: name, template, token, is_for_alarm, sequence: None });
            }
            Err(Refusal::BacksOff { .. } | Refusal::Suspended) => {}
            Err(refusal) => assert!(!is_kept, "{name} is kept, and gets {refusal:?}"),
        }
    }

    fn end(&mut self, key: Name, end: End) {
        let Some(held) = self.held(key) else { return };
        let Backend { id, is_for_alarm, .. } =
            self.backends.iter().find(|it| it.token == held.token).unwrap().clone();
        if let Some(rung_index) = self.alarms.get(key).and_then(|alarm| alarm.rung_index) {
            let is_its_work = is_for_alarm && rung_index < held.token;
            if is_its_work && end == End::Clean {
                self.alarms.remove(key);
            }
            self.events.push(match end {
                _ if !is_its_work => "outlasted another backend",
                End::Clean => "done",
                _ => "interrupted",
            });
        }
        match end {
            End::Clean => self.fleet.exit(&id, 0),
            End::Crash => self.fleet.exit(&id, 1),
            End::Asked => {
                let (kind, reason) = (TerminationKind::Soft, TerminationReason::External);
                self.fleet.apply(Command::Terminate { backend_id: id.clone(), kind, reason });
                self.fleet.exit(&id, 0);
            }
            End::Lost => self.fleet.lose(&id),
        }
    }
}

#[test]
fn alarms_ring_change_and_end_only_for_their_reasons() {
    let (mut runner, mut events) = (TestRunner::deterministic(), Vec::new());
    let runs = prop::collection::vec(op(), 40..100);
    for _ in 0..300 {
        let ops = runs.new_tree(&mut runner).unwrap().current();
        let mut world = World { fleet: Fleet::at_level(3), ..World::default() };
        world.step(Op::Put("t"));
        for (step, op) in ops.iter().enumerate() {
            world.step(*op);
            let (view, so_far) = (world.fleet.replica.view(), &ops[..=step]);
            for key in KEYS {
                assert_eq!(view.alarm("", key).unwrap().as_ref(), world.alarms.get(key), "{key}: {so_far:?}");
                let rules = view.key_rules("", key).unwrap();
                let kept = rules.operators_keep().map(|keep| keep.template.as_str());
                assert_eq!(kept, world.kept.get(key).copied(), "{key}: {so_far:?}");
            }
        }
        events.append(&mut world.events);
    }
    for event in [
        "changed by its holder",
        "changed by a former holder",
        "changed with a stale sequence",
        "done",
        "interrupted",
        "outlasted another backend",
        "deleted with its template",
    ] {
        let count = events.iter().filter(|it| **it == event).count();
        assert!(count >= 20, "only {count} times: {event}");
    }
}
