//! Alarms are done: one rings no earlier than its time by the ringing leader's clock, and stays until it is replaced from outside or
//! by its key's holder, or until a backend that was started after it rang has really finished its work. `world::heals` waits until
//! no alarm is left.

use super::keys::Keys;
use super::{Check, Committed};
use crate::world::ALARM_KEYS;
use holdfast_core::command::{AlarmCommand, Command};
use holdfast_core::outcome::{Outcome, Refusal};
use holdfast_core::view::View;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Alarm {
    at_ms: u64,
    rung_index: Option<u64>,
}

#[derive(Default)]
pub struct AlarmsAreDone {
    /// By key, as the committed commands have left them.
    alarms: BTreeMap<String, Alarm>,
    /// By key: the token of the last backend that has finished its work.
    finished: BTreeMap<String, u64>,
    pub done: u64,
    /// Changes by holders, and those that were refused to other backends.
    pub changed: u64,
    pub fenced: u64,
}

impl AlarmsAreDone {
    pub fn has_alarm(&self, key: &str) -> bool {
        self.alarms.contains_key(key)
    }

    pub fn is_due(&self, key: &str) -> bool {
        self.alarms.get(key).is_some_and(|alarm| alarm.rung_index.is_some())
    }

    /// A key that has an alarm.
    pub fn awaited(&self) -> Option<String> {
        self.alarms.keys().next().cloned()
    }

    /// A backend has finished its work.
    pub fn finished(&mut self, key: &str, token: u64) {
        self.finished.insert(key.to_owned(), token);
    }

    /// `keys` has not seen the entry yet.
    pub fn committed(&mut self, committed: &Committed<'_>, keys: &Keys) -> Check {
        if let (Some(Command::Alarm(command)), Some(outcome)) =
            (committed.proposal.map(|proposal| &proposal.command), committed.outcome)
        {
            self.follow(command, outcome, committed, keys)?;
        }
        for (key, alarm) in self.alarms.clone() {
            let stored = View(committed.rows).alarm("", &key).expect("the state can be read");
            let stored = stored.map(|it| Alarm { at_ms: it.at_ms, rung_index: it.rung_index });
            let is_done =
                alarm.rung_index.zip(self.finished.get(&key)).is_some_and(|(index, token)| index < *token);
            if stored.is_none() && is_done {
                self.alarms.remove(&key);
                self.done += 1;
            } else if stored != Some(alarm) {
                return Err(format!("the alarm of {key} must be {alarm:?}, and is {stored:?}"));
            }
        }
        Ok(())
    }

    fn follow(
        &mut self,
        command: &AlarmCommand,
        outcome: &Outcome,
        committed: &Committed<'_>,
        keys: &Keys,
    ) -> Check {
        let (key, at_ms) = match command {
            AlarmCommand::Ring { wall_ms } => {
                for alarm in self.alarms.values_mut().filter(|alarm| alarm.at_ms <= *wall_ms) {
                    alarm.rung_index.get_or_insert(committed.entry.log_id.index);
                }
                return Ok(());
            }
            _ if *outcome != Outcome::Updated(true) => {
                self.fenced += u64::from(*outcome == Outcome::Refused(Refusal::NotHolder));
                return Ok(());
            }
            AlarmCommand::Wake { key, at_ms, .. } => (key.name.clone(), Some(*at_ms)),
            AlarmCommand::Cancel { name, .. } => (name.clone(), None),
            AlarmCommand::ByHolder { backend_id, at_ms, .. } => {
                let held = ALARM_KEYS
                    .into_iter()
                    .filter_map(|key| keys.held(key))
                    .find(|held| {
                        held.backend == *backend_id && committed.cluster_time_ms < held.expires_at_ms
                    })
                    .ok_or_else(|| format!("{backend_id} has changed an alarm without holding its key"))?;
                self.changed += 1;
                (held.key.clone(), *at_ms)
            }
        };
        match at_ms {
            Some(at_ms) => self.alarms.insert(key, Alarm { at_ms, rung_index: None }),
            None => self.alarms.remove(&key),
        };
        Ok(())
    }
}
