//! Alarms: a key that becomes a kept key at a time of day.
//!
//! ```text
//!   set ──▶ waiting ──Ring──▶ rung: the key is kept ──▶ moved, deleted, or done
//! ```
//!
//! A waiting alarm is only a row and an index entry. Ringing gives the key a [`Keep`], so its starts, back-off and listing are those
//! of any kept key (`key_rules.rs`). A key that an operator keeps stays as it is.

use super::step::{Step, count_down};
use crate::command::AlarmCommand;
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{ALARMS_MAX, ALARMS_PER_ENTRY_MAX, ALARMS_PER_NAMESPACE_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::{AlarmCounts, AlarmRecord, BackendRecord, Due, Keep, KeyRecord};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{KeyConfig, StartCause};

/// An entry of `alarm_times`.
struct TimeEntry {
    template: String,
    template_id: u64,
    at_ms: u64,
    namespace: String,
    name: String,
}

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn alarm(&mut self, command: &AlarmCommand) -> Result<Outcome, StateError> {
        match command {
            AlarmCommand::Wake { key, template, at_ms } => {
                let rules = self.view().key_rules(&key.namespace, &key.name)?;
                if rules
                    .operators_keep()
                    .is_some_and(|keep| keep.template != *template || keep.tag != key.tag)
                {
                    return Ok(Outcome::Refused(Refusal::Kept));
                }
                self.set_alarm(key, template, *at_ms, self.at.index)
            }
            AlarmCommand::Cancel { namespace, name, templates } => {
                let alarm = self.view().alarm(namespace, name)?;
                if alarm
                    .is_none_or(|alarm| templates.as_ref().is_some_and(|it| !it.contains(&alarm.template)))
                {
                    return Ok(Outcome::Updated(false));
                }
                self.replace_alarm(namespace, name, None)
            }
            AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms } => {
                let holder = match planted(Bug::AlarmIgnoresHolder) {
                    true => self.view().backend(backend_id)?,
                    false => self.view().holding_backend(*drone_id, backend_id, *token, self.now_ms)?,
                };
                let Some(mut backend) = holder else { return Ok(Outcome::Refused(Refusal::NotHolder)) };
                let Some(from) = backend.template.clone() else {
                    return Ok(Outcome::Refused(Refusal::NoTemplateForAlarm));
                };
                if backend.alarm_sequence >= Some(*sequence) {
                    return Ok(Outcome::Updated(false));
                }
                let key = &backend.key;
                let outcome = match at_ms {
                    Some(at_ms) => self.set_alarm(key, &from.name, *at_ms, from.version)?,
                    None => self.replace_alarm(&key.namespace, &key.name, None)?,
                };
                if !matches!(outcome, Outcome::Refused(_)) {
                    backend = self.view().known_backend(backend_id)?;
                    backend.alarm_sequence = Some(*sequence);
                    self.put_backend(backend_id, &mut backend);
                }
                Ok(outcome)
            }
            AlarmCommand::Ring { wall_ms } => self.ring_alarms(*wall_ms),
        }
    }

    /// `known_at` is a log index at which the caller knew the template. One that was created later only has the same name.
    fn set_alarm(
        &mut self,
        key: &KeyConfig,
        template: &str,
        at_ms: u64,
        known_at: u64,
    ) -> Result<Outcome, StateError> {
        let Some(record) = self.view().template(template)?.filter(|it| it.first_version <= known_at) else {
            return Ok(Outcome::Refused(Refusal::NoSuchTemplate(template.to_owned())));
        };
        let (template, template_id) = (template.to_owned(), record.first_version);
        let alarm = AlarmRecord { template, template_id, tag: key.tag.clone(), at_ms, rung_index: None };
        let full = |what| Ok(Outcome::Refused(Refusal::Full(what)));
        match self.view().stored_alarm(&key.namespace, &key.name)? {
            // Setting the same time again must not make it ring again.
            Some(old) if AlarmRecord { rung_index: None, ..old.clone() } == alarm => {
                Ok(Outcome::Updated(false))
            }
            None if self.view().alarm_counts()?.alarms >= ALARMS_MAX => {
                full(format!("the number of alarms ({ALARMS_MAX})"))
            }
            None if self.view().namespace_alarms(&key.namespace)? >= ALARMS_PER_NAMESPACE_MAX => {
                full(format!("the number of alarms in one namespace ({ALARMS_PER_NAMESPACE_MAX})"))
            }
            _ => self.replace_alarm(&key.namespace, &key.name, Some(alarm)),
        }
    }

    /// Writes or deletes an alarm, with its index and counts. The key stops being kept by the alarm that it had.
    pub(super) fn replace_alarm(
        &mut self,
        namespace: &str,
        name: &str,
        new: Option<AlarmRecord>,
    ) -> Result<Outcome, StateError> {
        let old = self.view().stored_alarm(namespace, name)?;
        if old == new {
            return Ok(Outcome::Updated(false));
        }
        let (row, mut counts) = (keys::pair(namespace, name), self.view().alarm_counts()?);
        let mut of_namespace = self.view().namespace_alarms(namespace)?;
        if let Some(old) = &old {
            self.txn.delete(Table::AlarmTimes, old.time_entry(&row));
            count_down(&mut counts.alarms, "alarms")?;
            count_down(&mut of_namespace, "alarms of a namespace")?;
            if old.rung_index.is_some() {
                count_down(&mut counts.rung, "alarms that have rung")?;
                self.end_keep_by_alarm(namespace, name)?;
            }
        }
        match &new {
            Some(new) => {
                self.txn.put(Table::AlarmTimes, new.time_entry(&row), Vec::new());
                self.txn.put(Table::Alarms, row, self.encode(new));
                (counts.alarms, of_namespace) = (counts.alarms + 1, of_namespace + 1);
                match new.rung_index {
                    Some(_) => counts.rung += 1,
                    None => counts.next_at_ms = Some(counts.next_at_ms.unwrap_or(u64::MAX).min(new.at_ms)),
                }
            }
            None => self.txn.delete(Table::Alarms, row),
        }
        match of_namespace {
            0 => self.txn.delete(Table::NamespaceAlarms, keys::pair(namespace, "")),
            count => {
                self.txn.put(Table::NamespaceAlarms, keys::pair(namespace, ""), count.to_be_bytes().into())
            }
        }
        self.put_alarm_counts(&counts);
        Ok(Outcome::Updated(true))
    }

    fn put_alarm_counts(&mut self, counts: &AlarmCounts) {
        self.txn.put(Table::Meta, keys::ALARM_COUNTS.to_vec(), self.encode(counts));
    }

    /// The holder's idle limit counts from now.
    fn end_keep_by_alarm(&mut self, namespace: &str, name: &str) -> Result<(), StateError> {
        if !self.view().key_rules(namespace, name)?.is_by_alarm {
            return Ok(());
        }
        self.drop_keep(namespace, name)?;
        if let Some(id) = self.view().key(namespace, name)?.as_ref().and_then(KeyRecord::backend_id)
            && let mut backend = self.view().known_backend(id)?
            && let Some(activity) = &mut backend.activity
        {
            activity.kept_alive_at_ms = Some(self.now_ms);
            self.put_backend(id, &mut backend);
        }
        Ok(())
    }

    fn time_entries(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<TimeEntry>, StateError> {
        let rows = self.txn.scan(Table::AlarmTimes, start, end, limit)?;
        let entries = rows.iter().map(|(entry, _)| {
            let (template, (namespace, name)) = keys::split_due_start(entry)?;
            let (template_id, rest) = keys::split_timed(entry.get(template.len() + 1..)?)?;
            let (at_ms, _) = keys::split_timed(rest)?;
            let [template, namespace, name] = [template, namespace, name].map(str::to_owned);
            Some(TimeEntry { template, template_id, at_ms, namespace, name })
        });
        entries.collect::<Option<_>>().ok_or_else(|| damaged("an entry of alarm_times"))
    }

    /// Up to `limit` entries of one template, from this time on.
    fn entries_of(&self, of: &TimeEntry, from_ms: u64, limit: usize) -> Result<Vec<TimeEntry>, StateError> {
        let start = keys::due_start(&of.template, of.template_id, from_ms, &[]);
        self.time_entries(&start, Some(&keys::due_start(&of.template, of.template_id + 1, 0, &[])), limit)
    }

    /// For each template, the first alarm that is waiting. Of a deleted template it is the first of all, with the time 0.
    fn next_alarms(&self) -> Result<Vec<TimeEntry>, StateError> {
        let (mut found, mut start) = (Vec::new(), Vec::new());
        while let Some(first) = self.time_entries(&start, None, 1)?.pop() {
            start = keys::due_start(&first.template, first.template_id + 1, 0, &[]);
            if !self.view().has_template(&first.template, first.template_id)? {
                found.push(TimeEntry { at_ms: 0, ..first });
            } else if first.at_ms > 0 {
                found.push(first);
            } else {
                found.extend(self.entries_of(&first, 1, 1)?);
            }
        }
        Ok(found)
    }

    /// Templates get equal shares of the entry, so that one with a burst of alarms delays no other.
    fn ring_alarms(&mut self, wall_ms: u64) -> Result<Outcome, StateError> {
        let (due, later): (Vec<_>, Vec<_>) =
            self.next_alarms()?.into_iter().partition(|it| it.at_ms <= wall_ms);
        let mut next_at_ms = Vec::from_iter(later.iter().map(|next| next.at_ms));
        let share = (ALARMS_PER_ENTRY_MAX / due.len().max(1)).max(1);
        for first in &due {
            let is_void = first.at_ms == 0;
            for (done, entry) in self.entries_of(first, first.at_ms, share + 1)?.into_iter().enumerate() {
                if done == share || (!is_void && entry.at_ms > wall_ms) {
                    next_at_ms.push(if is_void { 0 } else { entry.at_ms });
                    break;
                } else if is_void {
                    self.replace_alarm(&entry.namespace, &entry.name, None)?;
                } else {
                    self.ring(entry.namespace, entry.name)?;
                }
            }
        }
        let counts = AlarmCounts { next_at_ms: next_at_ms.into_iter().min(), ..self.view().alarm_counts()? };
        self.put_alarm_counts(&counts);
        Ok(Outcome::Updated(!due.is_empty()))
    }

    fn ring(&mut self, namespace: String, name: String) -> Result<(), StateError> {
        let alarm = self.view().stored_alarm(&namespace, &name)?;
        let alarm = alarm.ok_or_else(|| damaged("an entry of alarm_times has no alarm"))?;
        let key = KeyConfig { namespace, name, tag: alarm.tag.clone() };
        let held = self.view().key(&key.namespace, &key.name)?;
        let mut keep = Keep { template: alarm.template.clone(), tag: alarm.tag.clone(), ..Keep::default() };
        let mut due = Due { version: 0, at_ms: self.now_ms };
        // The back-off goes on. Otherwise a backend that moves its alarm to now and crashes would never back off.
        if let Some((id, last)) = self.view().last_backend(&key)?
            && let Some(from) = last.template.as_ref().filter(|from| from.name == alarm.template)
        {
            if let Some(Refusal::BacksOff { wait_ms, .. }) = last.backs_off(&id, self.now_ms) {
                let current = self.view().template(&from.name)?.map_or(0, |current| current.version);
                due = Due { version: from.version.min(current), at_ms: self.now_ms.saturating_add(wait_ms) };
            }
            (keep.quick_ends, keep.last_backend) = (last.failed_starts, held.is_none().then_some(id));
        }
        keep.due = held.is_none().then_some(due);
        let rung = AlarmRecord { rung_index: Some(self.at.index), ..alarm };
        self.replace_alarm(&key.namespace, &key.name, Some(rung))?;
        self.change_rules(&key.namespace, &key.name, |rules| {
            if rules.keep.is_none() {
                (rules.keep, rules.is_by_alarm) = (Some(keep), true);
            }
        })?;
        // For a backend that waits for its alarm.
        if let Some(id) = held.as_ref().and_then(KeyRecord::backend_id) {
            self.backend_changed(id);
        }
        Ok(())
    }

    /// Whether a key has an alarm of this template that has rung.
    pub(super) fn has_rung(&self, key: &KeyConfig, template: &str) -> Result<bool, StateError> {
        let alarm = self.view().alarm(&key.namespace, &key.name)?;
        Ok(alarm.is_some_and(|alarm| alarm.rung_index.is_some() && alarm.template == template))
    }

    /// Deletes the alarm of a backend that has ended, if it was started after the alarm had rung and has exited with 0 unasked.
    pub(super) fn finish_alarm(&mut self, ended: &BackendRecord) -> Result<(), StateError> {
        let KeyConfig { namespace, name, .. } = &ended.key;
        let has_finished = ended.exited_cleanly() && ended.termination_asked.is_none();
        if ended.start.as_ref().is_some_and(|start| start.cause == StartCause::Alarm)
            && (has_finished || planted(Bug::AnyExitEndsAnAlarm))
            && let Some(alarm) = self.view().alarm(namespace, name)?
            && alarm.rung_index.is_some_and(|index| index < ended.token)
        {
            self.replace_alarm(namespace, name, None)?;
        }
        Ok(())
    }

    /// Has the leader delete the alarms of a template that was deleted.
    pub(super) fn void_alarms(&mut self) -> Result<(), StateError> {
        let counts = self.view().alarm_counts()?;
        if counts.alarms > 0 {
            self.put_alarm_counts(&AlarmCounts { next_at_ms: Some(0), ..counts });
        }
        Ok(())
    }
}
