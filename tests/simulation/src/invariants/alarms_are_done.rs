//! Alarms are done: one rings no earlier than its time by the ringing leader's clock, and stays until it is
//! replaced from outside or by a holder of its key that could know of it, or until a backend that was started
//! after it was set and had rung has really finished its work. If that work is a write to the key's files,
//! the alarm is not forgotten before a committed save has the write. `world::heals` waits until no alarm is
//! left.

use super::keys::Keys;
use super::{Check, Committed, WriteIds};
use crate::controller::files_key;
use crate::world::ALARM_KEYS;
use holdfast_api::files_record::SaveId;
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmRecord};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::FileReads;
use holdfast_state::log::Command;
use holdfast_tables::View;
use holdfast_types::KeyName;
use std::collections::BTreeMap;

/// An alarm that was acknowledged.
#[derive(Debug, Clone, Copy)]
struct Promise {
    at_ms: u64,
    index: u64,
    /// No simulated backend reads its alarm, so one that was running at `index` cannot know of it.
    is_from_outside: bool,
}

#[derive(Debug, Default)]
struct KeyAlarms {
    /// The alarm and the time of the unsaved one, as the previous entry has left them.
    stored: Option<AlarmRecord>,
    stored_unsaved_ms: Option<u64>,
    promises: Vec<Promise>,
    /// The token of the last backend whose change was applied. Each makes at most one.
    changed_by: u64,
    /// The token of the last backend that has finished its work, and the write that is its result.
    finished: (u64, Option<u64>),
    /// The write and the time of an alarm that has ended, until the write is saved or the alarm is back.
    owed: Option<(u64, u64)>,
    saves: BTreeMap<SaveId, WriteIds>,
}

fn times(alarm: Option<&AlarmRecord>) -> Vec<u64> {
    let later = alarm.iter().flat_map(|alarm| alarm.later.iter().map(|later| later.at_ms));
    alarm.map(|alarm| alarm.at_ms).into_iter().chain(later).collect()
}

#[derive(Default)]
pub struct AlarmsAreDone {
    keys: BTreeMap<String, KeyAlarms>,
    pub done: u64,
    /// Changes by holders, and those that were refused to other backends.
    pub changed: u64,
    pub fenced: u64,
    /// Alarms that had ended and whose writes were then saved, and those that came back instead.
    pub saved: u64,
    pub repeated: u64,
}

impl AlarmsAreDone {
    pub fn time_of(&self, key: &str) -> Option<u64> {
        Some(self.keys.get(key)?.stored.as_ref()?.at_ms)
    }

    pub fn is_due(&self, key: &str) -> bool {
        self.keys.get(key).and_then(|it| it.stored.as_ref()).is_some_and(|alarm| alarm.rung_index.is_some())
    }

    /// A key that has an alarm, or one that waits for a save.
    pub fn awaited(&self) -> Option<String> {
        let found = self.keys.iter().find(|(_, it)| it.stored.is_some() || it.stored_unsaved_ms.is_some());
        found.map(|(key, _)| key.clone())
    }

    /// A backend has finished its work, with this write if it has files.
    pub fn finished(&mut self, key: &str, token: u64, write: Option<u64>) {
        self.keys.entry(key.to_owned()).or_default().finished = (token, write);
    }

    pub fn uploaded(&mut self, key: &str, id: SaveId, writes: &WriteIds) {
        if let Some(alarms) = self.keys.get_mut(key) {
            alarms.saves.insert(id, writes.clone());
        }
    }

    /// `keys` has not seen the entry yet.
    pub fn committed(&mut self, committed: &Committed<'_>, keys: &Keys) -> Check {
        let command = match (committed.proposal.map(|proposal| &proposal.command), committed.outcome) {
            (Some(Command::Alarm(command)), Some(Outcome::Updated(_))) => Some(command),
            (Some(Command::Alarm(_)), Some(Outcome::Refused(Refusal::NotHolder))) => {
                self.fenced += 1;
                None
            }
            _ => None,
        };
        if let Some(command) = command {
            self.follow(command, committed, keys)?;
        }
        for key in self.keys.keys().cloned().collect::<Vec<_>>() {
            self.compare(&key, command, committed).map_err(|what| format!("the alarm of {key} {what}"))?;
        }
        Ok(())
    }

    /// Records what a command promises.
    fn follow(&mut self, command: &AlarmCommand, committed: &Committed<'_>, keys: &Keys) -> Check {
        let index = committed.entry.log_id.index;
        match command {
            AlarmCommand::Wake { key, at_ms, .. } => {
                let promise = Promise { at_ms: *at_ms, index, is_from_outside: true };
                self.keys.entry(key.name.clone()).or_default().promises = vec![promise];
            }
            AlarmCommand::ByHolder { backend_id, at_ms, .. } => {
                let held = ALARM_KEYS
                    .into_iter()
                    .filter_map(|key| keys.held(key))
                    .find(|held| {
                        held.backend == *backend_id && committed.cluster_time_ms < held.expires_at_ms
                    })
                    .ok_or_else(|| format!("{backend_id} has changed an alarm without holding its key"))?;
                let alarms = self.keys.entry(held.key.clone()).or_default();
                if std::mem::replace(&mut alarms.changed_by, held.token) != held.token {
                    self.changed += 1;
                    alarms.promises.retain(|promise| promise.is_from_outside && promise.index > held.token);
                    alarms.promises.extend(at_ms.map(|at_ms| Promise {
                        at_ms,
                        index,
                        is_from_outside: false,
                    }));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks what an entry has made of a key's alarm.
    fn compare(&mut self, key: &str, command: Option<&AlarmCommand>, committed: &Committed<'_>) -> Check {
        let Some(alarms) = self.keys.get_mut(key) else { return Ok(()) };
        let view = View(committed.rows);
        let after = view.alarm(KeyName { namespace: "", name: key }).expect("the state can be read");
        let unsaved_ms = view
            .unsaved_alarm(KeyName { namespace: "", name: key })
            .expect("the state can be read")
            .map(|it| it.at_ms);
        let before = std::mem::replace(&mut alarms.stored, after.clone());
        let mut known = times(before.as_ref());
        let stored_unsaved_ms = std::mem::replace(&mut alarms.stored_unsaved_ms, unsaved_ms);
        known.extend(stored_unsaved_ms);
        known.extend(alarms.promises.iter().map(|promise| promise.at_ms));
        let left = times(after.as_ref());
        if left.iter().any(|at_ms| !known.contains(at_ms)) {
            return Err(format!("has a time that no one has set: {after:?}"));
        }

        let was_due = before.and_then(|alarm| Some((alarm.at_ms, alarm.rung_index?)));
        if let Some(after) = &after {
            let rings = matches!(command, Some(AlarmCommand::Ring { wall_ms }) if after.at_ms <= *wall_ms);
            let may_be_due = rings || was_due.is_some_and(|(at_ms, _)| at_ms == after.at_ms);
            let is_due = after.rung_index.is_some();
            if (is_due && !may_be_due) || (rings && !is_due) {
                return Err(format!("is early or late: {after:?}"));
            }
        }

        let (token, write) = alarms.finished;
        for promise in alarms.promises.extract_if(.., |promise| !left.contains(&promise.at_ms)) {
            let has_rung = was_due.is_some_and(|(at_ms, index)| at_ms == promise.at_ms && index < token);
            if !has_rung || token < promise.index {
                return Err(format!("is {after:?}, although {promise:?} is not done"));
            }
            self.done += 1;
        }

        let is_replaced = matches!(command, Some(AlarmCommand::Wake { .. }));
        if let Some((at_ms, _)) = was_due.filter(|(at_ms, _)| !is_replaced && !left.contains(at_ms)) {
            alarms.owed = write.map(|write| (write, at_ms));
        }
        let Some((write, at_ms)) = alarms.owed else { return Ok(()) };
        let head = view.files(&files_key(key)).expect("the state can be read").and_then(|it| it.head_id());
        if head.and_then(|head| alarms.saves.get(&head)).is_some_and(|saved| saved.contains(&write)) {
            self.saved += 1;
        } else if unsaved_ms.is_some() {
            return Ok(());
        } else if let Some(at_ms) = stored_unsaved_ms.filter(|at_ms| left.contains(at_ms)) {
            alarms.promises.push(Promise {
                at_ms,
                index: committed.entry.log_id.index,
                is_from_outside: true,
            });
            self.repeated += 1;
        } else {
            return Err(format!("at {at_ms} is forgotten, although no save has its write {write}"));
        }
        alarms.owed = None;
        Ok(())
    }
}
