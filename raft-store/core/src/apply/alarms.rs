//! Alarms: a key that becomes a kept key at a time of day.
//!
//! ```text
//!   set ──▶ waiting ──Ring──▶ rung: the key is kept ──▶ moved, deleted, or done
//! ```
//!
//! A waiting alarm is only a row and an index entry. Ringing gives the key a [`Keep`], so its starts, back-off and listing are those
//! of any kept key (`key_rules.rs`). A key that an operator keeps stays as it is.
//!
//! From [`FORMAT_LEVEL_LASTING_ALARMS`] on, a backend ends only an alarm that it can know of: by its exit one
//! that was due before its start and has not been set since, and by a request also one that it has set or
//! read. `unsaved_alarms.rs` brings an alarm back if the backend's files are lost.
//!
//! Each template has a cursor into `alarm_times`, before which none of its alarms is waiting. A scan from the template's beginning
//! would read the tombstone of every alarm that has rung since the last compaction.

use super::applier::{Applier, count_down};
use crate::codec::FORMAT_LEVEL_LASTING_ALARMS;
use crate::command::AlarmCommand;
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{ALARMS_MAX, ALARMS_PER_ENTRY_MAX, ALARMS_PER_NAMESPACE_MAX, TEMPLATES_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::{AlarmCounts, AlarmRecord, BackendRecord, Due, Keep, KeyRecord, back_off_ms};
use holdfast_types::KeyConfig;
use holdfast_types::planted::{Bug, planted};

/// Most cursors that one entry reads. Only deleted templates can exceed it, and each entry removes some.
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

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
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
                self.wake_key(key, template, *at_ms)
            }
            AlarmCommand::Cancel { namespace, name, templates } => {
                let may_use = |template: &String| templates.as_ref().is_none_or(|it| it.contains(template));
                let was_unsaved = self.cancel_unsaved_alarm(namespace, name, may_use)?;
                if self.view().alarm(namespace, name)?.is_none_or(|alarm| !may_use(&alarm.template)) {
                    return Ok(Outcome::Updated(was_unsaved));
                }
                self.replace_alarm(namespace, name, None)
            }
            AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms } => {
                let holder = match planted(Bug::AlarmIgnoresHolder) {
                    true => self.view().backend(backend_id)?,
                    false => self.view().holding_backend(*drone_id, backend_id, *token, self.now_ms)?,
                };
                let Some(backend) = holder else { return Ok(Outcome::Refused(Refusal::NotHolder)) };
                self.change_alarm(backend_id, &backend, *sequence, *at_ms)
            }
            AlarmCommand::Ring { wall_ms } => self.ring_alarms(*wall_ms),
            AlarmCommand::MarkRead { namespace, name, index } => {
                let alarm = self.view().alarm(namespace, name)?.filter(|it| it.unread_since == Some(*index));
                let Some(alarm) = alarm else { return Ok(Outcome::Updated(false)) };
                let read = AlarmRecord { unread_since: None, is_passed_over: false, ..alarm };
                self.replace_alarm(namespace, name, Some(read))
            }
            AlarmCommand::Settle { namespace, name, saved_index } => {
                self.settle_unsaved_alarm(namespace, name, *saved_index).map(Outcome::Updated)
            }
        }
    }

    pub(super) fn has_lasting_alarms(&self) -> bool {
        self.format_level >= FORMAT_LEVEL_LASTING_ALARMS
    }

    fn wake_key(&mut self, key: &KeyConfig, template: &str, at_ms: u64) -> Result<Outcome, StateError> {
        let index = self.at.index;
        let mut alarm = match self.new_alarm(key, template, at_ms, index)? {
            Ok(alarm) => alarm,
            Err(refusal) => return Ok(Outcome::Refused(refusal)),
        };
        // Set to the same time, an alarm that is due stays due.
        let same = self.view().alarm(&key.namespace, &key.name)?.filter(|old| old.is_same(&alarm));
        alarm.rung_index = same.and_then(|old| old.rung_index);
        if self.has_lasting_alarms() && !planted(Bug::RunEndsANewerAlarm) {
            alarm.rung_index = alarm.rung_index.map(|_| index);
            alarm.unread_since = Some(index);
        }
        self.replace_alarm(&key.namespace, &key.name, Some(alarm))
    }

    /// Sets or deletes the alarm for the backend that holds the key.
    fn change_alarm(
        &mut self,
        id: &str,
        backend: &BackendRecord,
        sequence: u64,
        at_ms: Option<u64>,
    ) -> Result<Outcome, StateError> {
        let Some(from) = &backend.template else { return Ok(Outcome::Refused(Refusal::NoTemplateForAlarm)) };
        if backend.alarm_sequence >= Some(sequence) {
            return Ok(Outcome::Updated(false));
        }
        let key = &backend.key;
        let old = self.view().alarm(&key.namespace, &key.name)?;
        // The backend may be that of a tenant who may not use the other template.
        let is_foreign = old.as_ref().is_some_and(|alarm| alarm.template != from.name);
        let wanted = match at_ms {
            Some(_) if is_foreign => return Ok(Outcome::Refused(Refusal::AlarmOfOtherTemplate)),
            Some(at_ms) => match self.new_alarm(key, &from.name, at_ms, from.version)? {
                Ok(alarm) => Some(alarm),
                Err(refusal) => return Ok(Outcome::Refused(refusal)),
            },
            None => None,
        };
        let is_same = old.as_ref().zip(wanted.as_ref()).is_some_and(|(old, wanted)| old.is_same(wanted));
        let new = match &old {
            Some(old) if !is_foreign && self.has_lasting_alarms() => {
                old.changed_by(backend.token, wanted, self.at.index)
            }
            Some(old) if is_foreign || is_same => Some(old.clone()),
            _ => wanted,
        };
        let outcome = self.replace_alarm(&key.namespace, &key.name, new)?;

        let mut backend = self.view().known_backend(id)?;
        backend.alarm_sequence = Some(sequence);
        if !is_foreign
            && self.has_lasting_alarms()
            && let Some(old) = old
        {
            let is_due = old.rung_index.is_some();
            if old.is_unread_by(backend.token) {
                // As after a change that ends a due alarm, the idle limit counts from now.
                if is_due
                    && !old.is_passed_over
                    && let Some(activity) = backend.activity.as_mut()
                {
                    activity.kept_alive_at_ms = Some(self.now_ms);
                }
            } else if !is_same && (is_due || at_ms.is_none()) {
                let awaits_save = self.await_save(&backend, old.at_ms)?;
                if awaits_save && is_due && backend.was_started_by_alarm() {
                    backend.ended_alarm_ms.get_or_insert(old.at_ms);
                }
            }
        }
        self.put_backend(id, &mut backend);
        Ok(outcome)
    }

    /// Builds a waiting alarm, unless the key may not have one. `known_at` is a log index at which the caller
    /// knew the template; one created later is a different template with the same name.
    fn new_alarm(
        &self,
        key: &KeyConfig,
        template: &str,
        at_ms: u64,
        known_at: u64,
    ) -> Result<Result<AlarmRecord, Refusal>, StateError> {
        let record = self.view().template_in(&key.namespace, template)?;
        let Some(record) = record.filter(|it| it.first_version <= known_at) else {
            return Ok(Err(Refusal::NoSuchTemplate(template.to_owned())));
        };
        let full = |what| Ok(Err(Refusal::Full(what)));
        match self.view().stored_alarm(&key.namespace, &key.name)? {
            None if self.view().alarm_counts()?.alarms >= ALARMS_MAX => {
                full(format!("the number of alarms ({ALARMS_MAX})"))
            }
            None if self.view().namespace_alarms(&key.namespace)? >= ALARMS_PER_NAMESPACE_MAX => {
                full(format!("the number of alarms in one namespace ({ALARMS_PER_NAMESPACE_MAX})"))
            }
            _ => Ok(Ok(AlarmRecord {
                template: template.to_owned(),
                template_id: record.first_version,
                tag: key.tag.clone(),
                at_ms,
                ..AlarmRecord::default()
            })),
        }
    }

    /// Writes or deletes an alarm, with its index and counts. Unless the new one is due too, the key stops
    /// being kept by the old one.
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
        let row = keys::pair(namespace, name);
        let mut counts = self.view().alarm_counts()?;
        let mut of_namespace = self.view().namespace_alarms(namespace)?;
        if let Some(old) = &old {
            self.txn.delete(Table::AlarmTimes, old.time_entry(&row));
            count_down(&mut counts.alarms, "alarms")?;
            count_down(&mut of_namespace, "alarms of a namespace")?;
            if old.rung_index.is_some() {
                count_down(&mut counts.rung, "alarms that have rung")?;
                if new.as_ref().is_none_or(|new| new.rung_index.is_none()) {
                    self.end_keep_by_alarm(namespace, name)?;
                }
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

    pub(super) fn put_alarm_counts(&mut self, counts: &AlarmCounts) {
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
        let mut due = Vec::new();
        let mut next_at_ms = Vec::new();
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
        let share = (ALARMS_PER_ENTRY_MAX / due.len().max(1)).max(1);
        let mut has_changed = false;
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
        // Keep the back-off, or a backend that moves its alarm to now and crashes would never back off.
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

    /// Whether a due alarm keeps this backend from idling out. One that it has passed over needs a successor.
    pub(super) fn is_awake_for_alarm(&self, backend: &BackendRecord) -> Result<bool, StateError> {
        let alarm = self.view().alarm(&backend.key.namespace, &backend.key.name)?;
        Ok(alarm.is_some_and(|alarm| {
            alarm.rung_index.is_some()
                && backend.template_name() == Some(&alarm.template)
                && !(alarm.is_passed_over && alarm.is_unread_by(backend.token))
        }))
    }

    /// Ends the alarm of an ended backend that started after it rang and exited with 0 of its own accord.
    pub(super) fn finish_alarm(&mut self, ended: &BackendRecord) -> Result<(), StateError> {
        let KeyConfig { namespace, name, .. } = &ended.key;
        let has_finished = ended.exited_cleanly() && ended.termination_asked.is_none();
        if !ended.was_started_by_alarm() || !(has_finished || planted(Bug::AnyExitEndsAnAlarm)) {
            return Ok(());
        }
        // A job may have moved its alarm first, and worked afterwards.
        let mut ended_ms = ended.ended_alarm_ms;
        if let Some(alarm) = self.view().alarm(namespace, name)?
            && alarm.rung_index.is_some_and(|index| index < ended.token)
        {
            self.replace_alarm(namespace, name, alarm.finished(self.at.index))?;
            ended_ms = Some(alarm.at_ms);
        }
        ended_ms.map_or(Ok(()), |at_ms| self.await_save(ended, at_ms).map(drop))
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
