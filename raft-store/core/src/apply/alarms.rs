//! Alarms: a key that becomes a kept key at a time of day.
//!
//! ```text
//!   set ──▶ waiting ──Ring──▶ rung: the key is kept ──▶ moved, deleted, or done
//! ```
//!
//! A waiting alarm is only a row and an index entry. Ringing gives the key a [`Keep`], so its starts, back-off and listing are those
//! of any kept key (`key_rules.rs`). A key that an operator keeps stays as it is.
//!
//! Each template has a cursor into `alarm_times`, before which none of its alarms is waiting. A scan from the template's beginning
//! would read the tombstone of every alarm that has rung since the last compaction.

use super::step::{Step, count_down};
use crate::command::AlarmCommand;
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{ALARMS_MAX, ALARMS_PER_ENTRY_MAX, ALARMS_PER_NAMESPACE_MAX, TEMPLATES_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::{AlarmCounts, AlarmRecord, BackendRecord, Due, Keep, KeyRecord, back_off_ms};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{KeyConfig, StartCause};

/// Most cursors that one entry reads. Only deleted templates can make them more, and each entry removes some of those.
const CURSORS_PER_ENTRY_MAX: usize = 2 * TEMPLATES_MAX as usize;

/// The parts of an entry of `alarm_times`.
struct TimeEntry<'a> {
    template: &'a str,
    template_id: u64,
    at_ms: u64,
    namespace: &'a str,
    name: &'a str,
}

impl<'a> TimeEntry<'a> {
    fn split(entry: &'a [u8]) -> Result<Self, StateError> {
        let split = || {
            let (template, (namespace, name)) = keys::split_due_start(entry)?;
            let (template_id, rest) = keys::split_timed(entry.get(template.len() + 1..)?)?;
            Some(Self { template, template_id, at_ms: keys::split_timed(rest)?.0, namespace, name })
        };
        split().ok_or_else(|| damaged("an entry of alarm_times"))
    }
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
                // The backend may be that of a tenant who may not use the other template.
                let is_foreign = self
                    .view()
                    .alarm(&key.namespace, &key.name)?
                    .is_some_and(|alarm| alarm.template != from.name);
                let outcome = match at_ms {
                    Some(_) if is_foreign => Outcome::Refused(Refusal::AlarmOfOtherTemplate),
                    None if is_foreign => Outcome::Updated(false),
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
        let record = self.view().template_in(&key.namespace, template)?;
        let Some(record) = record.filter(|it| it.first_version <= known_at) else {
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
                self.txn.put(Table::Alarms, row.clone(), self.encode(new));
                (counts.alarms, of_namespace) = (counts.alarms + 1, of_namespace + 1);
                match new.rung_index {
                    Some(_) => counts.rung += 1,
                    None => self.lower_cursor(new.time_entry(&row), &mut counts)?,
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

    /// Makes the next `Ring` find this entry of `alarm_times`.
    fn lower_cursor(&mut self, entry: Vec<u8>, counts: &mut AlarmCounts) -> Result<(), StateError> {
        let TimeEntry { template, template_id, at_ms, .. } = TimeEntry::split(&entry)?;
        counts.next_at_ms = Some(counts.next_at_ms.unwrap_or(u64::MAX).min(at_ms));
        let row = keys::template_version(template, template_id);
        if self.txn.get(Table::AlarmCursors, &row)?.is_none_or(|cursor| entry < cursor) {
            self.txn.put(Table::AlarmCursors, row, entry);
        }
        Ok(())
    }

    /// Templates get equal shares of the entry, so that one with a burst of alarms delays no other.
    fn ring_alarms(&mut self, wall_ms: u64) -> Result<Outcome, StateError> {
        let (mut due, mut next_at_ms) = (Vec::new(), Vec::new());
        for (row, cursor) in self.txn.scan(Table::AlarmCursors, &[], None, CURSORS_PER_ENTRY_MAX)? {
            let TimeEntry { template, template_id, at_ms, .. } = TimeEntry::split(&cursor)?;
            let is_void = !self.view().has_template(template, template_id)?;
            if is_void || at_ms <= wall_ms {
                let end = keys::due_start(template, template_id + 1, 0, &[]);
                due.push((row, cursor..end, is_void));
            } else {
                next_at_ms.push(at_ms);
            }
        }
        if due.len() + next_at_ms.len() == CURSORS_PER_ENTRY_MAX {
            next_at_ms.push(0);
        }
        let (share, mut has_changed) = ((ALARMS_PER_ENTRY_MAX / due.len().max(1)).max(1), false);
        for (row, range, is_void) in due {
            let mut next = None;
            let entries = self.txn.scan(Table::AlarmTimes, &range.start, Some(&range.end), share + 1)?;
            for (done, (entry, _)) in entries.into_iter().enumerate() {
                let TimeEntry { at_ms, namespace, name, .. } = TimeEntry::split(&entry)?;
                if done == share || (!is_void && at_ms > wall_ms) {
                    next_at_ms.push(if is_void { 0 } else { at_ms });
                    next = Some(entry);
                    break;
                } else if is_void {
                    self.replace_alarm(namespace, name, None)?;
                } else {
                    self.ring(namespace.to_owned(), name.to_owned())?;
                }
                has_changed = true;
            }
            match next {
                Some(entry) => self.txn.put(Table::AlarmCursors, row, entry),
                None => self.txn.delete(Table::AlarmCursors, row),
            }
        }
        let counts = AlarmCounts { next_at_ms: next_at_ms.into_iter().min(), ..self.view().alarm_counts()? };
        self.put_alarm_counts(&counts);
        Ok(Outcome::Updated(has_changed))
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
            keep.quick_ends = last.crashes(self.now_ms).max(last.failed_starts);
            let ended_at_ms = last.history.last().map_or(0, |(at_ms, _)| *at_ms);
            let at_ms =
                keep.quick_ends.checked_sub(2).map_or(0, |n| ended_at_ms.saturating_add(back_off_ms(n)));
            if at_ms > self.now_ms {
                let current = self.view().template(&from.name)?.map_or(0, |current| current.version);
                due = Due { version: from.version.min(current), at_ms };
            }
            keep.last_backend = held.is_none().then_some(id);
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
    pub(super) fn void_alarms(&mut self, template: &str, template_id: u64) -> Result<(), StateError> {
        let mut counts = self.view().alarm_counts()?;
        if counts.alarms > 0 {
            self.lower_cursor(keys::due_start(template, template_id, 0, &keys::pair("", "")), &mut counts)?;
            self.put_alarm_counts(&counts);
        }
        Ok(())
    }
}
