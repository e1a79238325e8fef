//! Alarms against a model, which has every reason for which one may ring, change or disappear. [`Fleet`] checks the invariants of
//! the tables after each entry.
//!
//! The keys have files, except in every fourth run. Those runs are at format level 3, whose alarms do not outlast a run.

use crate::common::alarms::{by_holder, cancel, mark_read, ring, settle, wake};
use crate::common::files::{self, STORE};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{CONNECT, keep, put, start, template};
use crate::common::{LEASE, key, key_named};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_state::alarms::{AlarmReads, AlarmRecord, LATER_ALARMS_MAX, LaterAlarm};
use holdfast_state::backends::{BACK_OFF_MS_MAX, Launch};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::{CheckpointAction, FileReads, FilesAction};
use holdfast_state::kept::KeptReads;
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::Template;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::old_levels::{FORMAT_LEVEL_ALARMS, FORMAT_LEVEL_LASTING_ALARMS};
use holdfast_types::files::{FilesChange, FilesRecord, Save, SaveId, SaveKind, Verdict};
use holdfast_types::{DroneId, FencingToken, StartCause, TerminationKind, TerminationReason};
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
    /// The key's holder reads its alarm.
    Read(Name),
    Files(Name, FilesEvent),
}

/// What happens at the home of a key's open files.
#[derive(Debug, Clone, Copy, PartialEq)]
enum FilesEvent {
    Save,
    /// A save of the running backend that the leader has asked for.
    RequestedSave,
    Reboot,
    /// It is silent for a ttl, and the leader notices.
    Silence,
    /// The leader proposes to settle the alarm for no reason.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    Clean,
    Crash,
    /// It is asked to end, and exits with 0.
    Requested,
    Lost,
}

fn op() -> impl Strategy<Value = Op> {
    let key = || select(KEYS.to_vec());
    // One begins with the other, so that a wrong end of a scan shows.
    let name = || select(vec!["t", "t", "t", "tt"]);
    let end = select(vec![End::Clean, End::Clean, End::Crash, End::Requested, End::Lost]);
    let event = {
        use FilesEvent::*;
        select(vec![Save, Save, Save, RequestedSave, Reboot, Silence, Nothing])
    };
    prop_oneof![
        3 => key().prop_map(Op::Read),
        8 => (key(), event).prop_map(|(key, event)| Op::Files(key, event)),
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
    /// The first due alarm that it has moved or deleted, if one had started it.
    ended_ms: Option<u64>,
}

/// An alarm that has ended, while its backend's writes are not saved.
struct Unsaved {
    template: Name,
    at_ms: u64,
    token: u64,
}

#[derive(Default)]
struct World {
    fleet: Fleet,
    /// The first version of each.
    templates: BTreeMap<Name, u64>,
    /// By key: the template with which an operator keeps it.
    kept: BTreeMap<Name, Name>,
    alarms: BTreeMap<Name, AlarmRecord>,
    unsaved: BTreeMap<Name, Unsaved>,
    has_lasting_alarms: bool,
    /// Oldest first.
    backends: Vec<Backend>,
    /// What has happened.
    events: Vec<&'static str>,
}

impl World {
    fn at_level(level: u32) -> Self {
        let mut fleet = Fleet::at_level(level);
        fleet.apply(files::command(STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        BOTH.iter().for_each(|id| fleet.set_condition(*id, files::condition(STORE, None)));
        let mut world =
            Self { fleet, has_lasting_alarms: level >= FORMAT_LEVEL_LASTING_ALARMS, ..Self::default() };
        world.step(Op::Put("t"));
        world
    }

    fn step(&mut self, op: Op) {
        let index = self.fleet.replica.index + 1;
        let command = match op {
            Op::Wake(key, name, at_ms) => {
                if self.kept.get(key).is_none_or(|kept| *kept == name) && self.set(key, name, at_ms, index) {
                    self.alarms.get_mut(key).unwrap().unread_since = self.has_lasting_alarms.then_some(index);
                }
                wake(key, name, at_ms)
            }
            Op::Cancel(key, only) => {
                self.alarms.retain(|of, alarm| *of != key || only.is_some_and(|only| alarm.template != only));
                self.forget_unsaved(key, only);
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
                self.forget_unsaved(key, None);
                keep(key, None)
            }
            Op::Allow(key, allow) => {
                Command::SetAllowRenew { namespace: String::new(), name: key.to_owned(), allow }
            }
            Op::Put(name) => {
                self.templates.entry(name).or_insert(index);
                let launch =
                    if self.has_lasting_alarms { files::executable("resume") } else { Launch::default() };
                put(name, Template { launch, ..template() })
            }
            Op::Delete(name) => {
                if self.kept.values().all(|kept| *kept != name) {
                    self.templates.remove(name);
                    let void = self.alarms.values().filter(|alarm| alarm.template == name);
                    self.events.extend(void.map(|_| "deleted with its template"));
                    self.alarms.retain(|_, alarm| alarm.template != name);
                    self.unsaved.retain(|_, alarm| alarm.template != name);
                }
                Command::DeleteTemplate { name: name.to_owned() }
            }
            Op::Advance(ms) => return self.fleet.advance(ms),
            Op::Read(key) => {
                let alarm = self.alarms.get_mut(key);
                let Some(alarm) = alarm.filter(|alarm| alarm.unread_since.is_some()) else { return };
                alarm.is_passed_over = false;
                mark_read(key, alarm.unread_since.take().unwrap())
            }
            Op::Files(key, event) => return self.at_home(key, event),
        };
        self.fleet.apply(command);
    }

    fn is_due(&self, key: &str, name: &str) -> bool {
        self.alarms.get(key).is_some_and(|alarm| alarm.rung_index.is_some() && alarm.template == name)
    }

    /// Who holds a key is checked by the model of leases.
    fn held(&self, key: Name) -> Option<KeyRecord> {
        self.fleet.replica.view().key(key_named(key)).unwrap()
    }

    /// Returns whether the template exists, and did so at the log index `known_at`.
    fn set(&mut self, key: Name, name: Name, at_ms: u64, known_at: u64) -> bool {
        let Some(template_id) = self.templates.get(name).copied().filter(|id| *id < known_at) else {
            return false;
        };
        let same = self.alarms.get(key).filter(|old| old.template == name && old.at_ms == at_ms);
        let mut rung_index = same.and_then(|old| old.rung_index);
        if self.has_lasting_alarms && rung_index.is_some() {
            rung_index = Some(self.next_index());
            self.events.push("set again while it was due");
        }
        let template = name.to_owned();
        self.alarms
            .insert(key, AlarmRecord { template, template_id, at_ms, rung_index, ..AlarmRecord::default() });
        true
    }

    fn next_index(&self) -> u64 {
        self.fleet.replica.index + 1
    }

    /// Gives a key more alarms. The earliest comes first, unless the first is due. `old` has their template.
    fn add(&mut self, key: Name, old: &AlarmRecord, mut more: Vec<LaterAlarm>) {
        let mut first = self.alarms.remove(key);
        more.extend(first.iter().flat_map(|first| &first.later));
        let is_overtaken = |first: &mut AlarmRecord| {
            first.rung_index.is_none() && more.iter().any(|other| other.at_ms < first.at_ms)
        };
        let overtaken = first.take_if(is_overtaken);
        more.extend(overtaken.map(|it| LaterAlarm { at_ms: it.at_ms, is_unread: it.unread_since.is_some() }));
        more.sort();
        if first.is_none() && !more.is_empty() {
            let LaterAlarm { at_ms, is_unread } = more.remove(0);
            let unread_since = is_unread.then_some(self.next_index());
            first = Some(AlarmRecord {
                at_ms,
                rung_index: None,
                unread_since,
                is_passed_over: false,
                ..old.clone()
            });
        }
        more.truncate(LATER_ALARMS_MAX);
        self.alarms.extend(first.map(|first| (key, AlarmRecord { later: more, ..first })));
    }

    /// Adds to what the backend at this position has asked for all of `old` that it could not know of.
    fn keep_unread(&mut self, at: usize, old: &AlarmRecord) {
        let Backend { key, token, is_for_alarm, .. } = self.backends[at];
        let mut kept: Vec<_> = old.later.iter().copied().filter(|later| later.is_unread).collect();
        let asked_ms = self.alarms.get(key).map(|asked| asked.at_ms);
        let is_due = old.rung_index.is_some();
        if old.unread_since > Some(token) {
            self.alarms.insert(key, AlarmRecord { later: Vec::new(), ..old.clone() });
            kept.extend(asked_ms.map(|at_ms| LaterAlarm { at_ms, is_unread: false }));
            self.events.push("outlasted a change by a backend that had not read it");
        } else if asked_ms == Some(old.at_ms) {
            self.alarms.get_mut(key).unwrap().later = kept;
            return;
        } else {
            let awaits_save = (is_due || asked_ms.is_none()) && self.await_save(at, old.at_ms);
            if awaits_save && is_due && is_for_alarm {
                self.backends[at].ended_ms.get_or_insert(old.at_ms);
            }
            kept.extend(self.alarms.remove(key).map(|it| LaterAlarm { at_ms: it.at_ms, is_unread: false }));
        }
        self.add(key, old, kept);
        if let Some(first) = self.alarms.get_mut(key) {
            first.is_passed_over = first.unread_since.is_some();
        }
    }

    /// Returns whether there is something to wait for.
    fn await_save(&mut self, at: usize, at_ms: u64) -> bool {
        let Backend { key, template, token, .. } = self.backends[at];
        let waits = self.has_lasting_alarms && self.templates.get(template).is_some_and(|id| *id < token);
        if waits {
            let at_ms = self.unsaved.get(key).map_or(at_ms, |earlier| earlier.at_ms.min(at_ms));
            self.unsaved.insert(key, Unsaved { template, at_ms, token });
        }
        waits
    }

    fn forget_unsaved(&mut self, key: Name, only: Option<Name>) {
        let is_meant = |of, template| of == key && only.is_none_or(|only| only == template);
        self.unsaved.retain(|of, alarm| !is_meant(*of, alarm.template));
        self.backends.iter_mut().filter(|it| is_meant(it.key, it.template)).for_each(|it| it.ended_ms = None);
    }

    fn lose_unsaved(&mut self, key: Name) {
        let Some(Unsaved { template, at_ms, .. }) = self.unsaved.remove(key) else { return };
        if self.alarms.get(key).is_none_or(|next| next.template == template) {
            let template_id = self.templates[template];
            let of = AlarmRecord { template: template.to_owned(), template_id, ..AlarmRecord::default() };
            self.add(key, &of, vec![LaterAlarm { at_ms, is_unread: true }]);
            self.events.push("set again after a loss");
        }
    }

    fn files(&self, name: Name) -> FilesRecord {
        self.fleet.replica.view().files(&key(name, "")).unwrap().unwrap_or_default()
    }

    fn change_files(&mut self, name: Name, drone_id: i32, change: FilesChange) {
        let drone = self.fleet.drone(drone_id).data_id.map(|data_id| (DroneId(drone_id), data_id));
        let command = files::command(STORE, 1, FilesAction::Change { key: key(name, ""), drone, change });
        let outcome = self.fleet.apply(command);
        assert!(matches!(outcome, Outcome::Files(Verdict::Done, _)), "{outcome:?}");
    }

    fn open(&mut self, key: Name, id: &str, token: u64) {
        if self.has_lasting_alarms {
            let FilesRecord { head, is_open, .. } = self.files(key);
            self.change_files(
                key,
                self.fleet.drone_of(id),
                FilesChange::Open { token, head, continues: is_open },
            );
        }
    }

    fn at_home(&mut self, key: Name, event: FilesEvent) {
        let record = self.files(key);
        let Some(home) = record.home.as_ref().filter(|_| record.is_open) else { return };
        let (drone_id, _) = self.fleet.replica.view().home_drone(home).unwrap().unwrap();
        let generation = record.generation;
        let is_running = self.held(key).is_some();
        match event {
            FilesEvent::Save | FilesEvent::RequestedSave => {
                let asked_index = self.fleet.replica.index;
                let parent = record.head_id();
                let kind = if is_running { SaveKind::Running } else { SaveKind::End };
                let save =
                    Save { id: SaveId::next(generation, parent, 0), kind, as_of_ms: 0, bytes: 0, files: 0 };
                self.change_files(key, drone_id.0, FilesChange::Commit { parent, save });
                let is_asked = event == FilesEvent::RequestedSave;
                if is_asked {
                    self.fleet.apply(settle(key, Some(asked_index)));
                }
                if self
                    .unsaved
                    .get(key)
                    .is_some_and(|it| is_asked || !is_running || it.token < generation.token)
                {
                    self.unsaved.remove(key);
                    self.events.push("saved");
                }
            }
            FilesEvent::Reboot if is_running => {}
            FilesEvent::Reboot => {
                self.lose_unsaved(key);
                self.change_files(
                    key,
                    drone_id.0,
                    FilesChange::Rebooted { generation, head: record.head_id() },
                );
            }
            FilesEvent::Silence => {
                self.fleet.silent = Some(drone_id.0);
                self.fleet.advance(LEASE.expiry_ms);
                self.lose_unsaved(key);
                self.fleet.apply(settle(key, None));
                self.fleet.silent = None;
                self.fleet.advance(1);
            }
            FilesEvent::Nothing => drop(self.fleet.apply(settle(key, None))),
        }
    }

    fn change(&mut self, which: Index, sequence: u64, at_ms: Option<u64>) {
        if self.backends.is_empty() {
            return;
        }
        let at = self.backends.len() - 1 - which.index(self.backends.len().min(KEYS.len()));
        let Backend { id, key, template, token, sequence: last, .. } = self.backends[at].clone();
        let old = self.alarms.get(key).cloned();
        if self
            .held(key)
            .is_none_or(|held| held.token != FencingToken(token) || held.expires_at_ms <= self.fleet.now_ms)
        {
            self.events.push("changed by a former holder");
        } else if last >= Some(sequence) {
            self.events.push("changed with a stale sequence");
        } else if self.alarms.get(key).is_some_and(|alarm| alarm.template != template) {
            // A refusal does not use up the number.
            self.backends[at].sequence = if at_ms.is_none() { Some(sequence) } else { last };
        } else if at_ms.is_none_or(|at_ms| self.set(key, template, at_ms, token)) {
            self.alarms.retain(|of, _| *of != key || at_ms.is_some());
            if let Some(old) = old.filter(|_| self.has_lasting_alarms) {
                self.keep_unread(at, &old);
            }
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
        // Both templates use each key, so an administrator gives the files to the one that starts it.
        if self.files(name).checkpoints.template.is_some_and(|owner| owner != template) {
            let action = CheckpointAction::GiveTo(Some(template.to_owned()));
            let give = FilesAction::Checkpoint { key: key(name, ""), action };
            self.fleet.apply(files::command(STORE, 1, give));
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
                self.open(name, &id, token);
                self.fleet.ready(&id);
                self.backends.push(Backend {
                    id,
                    key: name,
                    template,
                    token,
                    is_for_alarm,
                    sequence: None,
                    ended_ms: None,
                });
            }
            Err(Refusal::BacksOff { .. } | Refusal::Suspended | Refusal::FilesUnavailable { .. }) => {}
            Err(refusal) => assert!(!is_kept, "{name} is kept, and gets {refusal:?}"),
        }
    }

    fn end(&mut self, key: Name, end: End) {
        let Some(held) = self.held(key) else { return };
        let at = self.backends.iter().position(|it| it.token == held.token.0).unwrap();
        let Backend { id, is_for_alarm, mut ended_ms, .. } = self.backends[at].clone();
        if let Some(rung_index) = self.alarms.get(key).and_then(|alarm| alarm.rung_index) {
            let is_its_work = is_for_alarm && rung_index < held.token.0;
            if is_its_work && end == End::Clean {
                let done = self.alarms.remove(key).unwrap();
                self.add(key, &done, done.later.clone());
                ended_ms = Some(done.at_ms);
            }
            self.events.push(match end {
                _ if !is_its_work => "outlasted another backend",
                End::Clean => "done",
                _ => "interrupted",
            });
        }
        if let Some(at_ms) = ended_ms.filter(|_| end == End::Clean) {
            self.await_save(at, at_ms);
        }
        match end {
            End::Clean => self.fleet.exit(&id, 0),
            End::Crash => self.fleet.exit(&id, 1),
            End::Requested => {
                let kind = TerminationKind::Soft;
                let reason = TerminationReason::External;
                self.fleet.apply(Command::Terminate { backend_id: id.clone(), kind, reason });
                self.fleet.exit(&id, 0);
            }
            End::Lost => self.fleet.lose(&id),
        }
    }
}

#[test]
fn alarms_ring_change_and_end_only_for_their_reasons() {
    let mut runner = TestRunner::deterministic();
    let mut events = Vec::new();
    let runs = prop::collection::vec(op(), 50..120);
    for run in 0..600 {
        let ops = runs.new_tree(&mut runner).unwrap().current();
        let mut world = World::at_level(if run % 4 == 0 { FORMAT_LEVEL_ALARMS } else { FORMAT_LEVEL_MAX });
        for (step, op) in ops.iter().enumerate() {
            world.step(*op);
            let view = world.fleet.replica.view();
            let so_far = &ops[..=step];
            for key in KEYS {
                assert_eq!(
                    view.alarm(key_named(key)).unwrap().as_ref(),
                    world.alarms.get(key),
                    "{key}: {so_far:?}"
                );
                let unsaved = view.unsaved_alarm(key_named(key)).unwrap().map(|it| (it.at_ms, it.token.0));
                assert_eq!(
                    unsaved,
                    world.unsaved.get(key).map(|it| (it.at_ms, it.token)),
                    "{key}: {so_far:?}"
                );
                let rules = view.key_rules(key_named(key)).unwrap();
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
        "set again while it was due",
        "outlasted a change by a backend that had not read it",
        "saved",
        "set again after a loss",
    ] {
        let count = events.iter().filter(|it| **it == event).count();
        assert!(count >= 20, "only {count} times: {event}");
    }
}
