//! Sets, rings and ends alarms. From a wall-clock time on, an alarm makes the leader keep its key running.
//!
//! ```text
//!   set ──▶ waiting ──Ring──▶ rung: the key is kept ──▶ moved, deleted, or done
//! ```
//!
//! A waiting alarm is only a row and an index entry. Ringing gives the key a [`Keep`], the rule to keep it
//! running. The key is then started, backed off and listed like one that an operator keeps running
//! ([`crate::kept`]). An operator's own `Keep` is left unchanged.
//!
//! From [`holdfast_tables::old_levels::FORMAT_LEVEL_LASTING_ALARMS`] on, a backend ends only alarms that it
//! can know of. Its exit ends an alarm that rang before its start and has not been set since. Its requests
//! also end an alarm that it has set or read. `unsaved.rs` restores an alarm if the backend's files are lost.
//!
//! Each template has a cursor into `alarm_times`, at or before its first waiting alarm. Without the cursor, a
//! scan would read the tombstone of every alarm that has rung since the last compaction.

use super::limits::{ALARMS_MAX, ALARMS_PER_ENTRY_MAX, ALARMS_PER_NAMESPACE_MAX};
use super::reads::AlarmReads;
use super::records::{AlarmCounts, AlarmRecord};
use super::unsaved::await_save;
use super::writes::{TimeEntry, has_lasting_alarms, put_alarm_counts, replace_alarm};
use crate::backends::{BackendReads, BackendRecord, back_off_ms, backend_changed, put_backend};
use crate::entry::{Changed, CommandResult, Context, Refusal, full};
use crate::kept::{Due, Keep, change_rules};
use crate::templates::{TEMPLATES_MAX, TemplateReads};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_tables::{ReadState, StateError, Table, damaged, row_keys};
use holdfast_types::{KeyConfig, KeyName};

/// Maximum number of per-template scan cursors that one log entry reads, with room for deleted templates.
const CURSORS_PER_ENTRY_MAX: usize = 2 * TEMPLATES_MAX as usize;

pub(super) fn wake_key(
    cx: &mut Context,
    key: &KeyConfig,
    template: &str,
    at_ms: u64,
) -> CommandResult<Changed> {
    let index = cx.at.index;
    let mut alarm = new_alarm(cx, key, template, at_ms, index)?;
    // An alarm that has rung stays rung if it is set to the same time again.
    let same = cx.view().alarm(key.as_name())?.filter(|old| old.is_same(&alarm));
    alarm.rung_index = same.and_then(|old| old.rung_index);
    if has_lasting_alarms(cx) {
        alarm.rung_index = alarm.rung_index.map(|_| index);
        alarm.unread_since = Some(index);
    }
    Ok(replace_alarm(cx, key.as_name(), Some(alarm))?)
}

/// Sets or deletes a key's alarm at the request of the backend that holds the key.
pub(super) fn change_alarm(
    cx: &mut Context,
    id: &str,
    backend: &BackendRecord,
    sequence: u64,
    at_ms: Option<u64>,
) -> CommandResult<Changed> {
    let from = backend.template.as_ref().ok_or(Refusal::NoTemplateForAlarm)?;
    if backend.alarm_sequence >= Some(sequence) {
        return Ok(Changed(false));
    }
    let key = &backend.key;
    let old = cx.view().alarm(key.as_name())?;
    // A backend may not change another template's alarm: its tenant may have no right to use that template.
    let is_foreign = old.as_ref().is_some_and(|alarm| alarm.template != from.name);
    let wanted = match at_ms {
        Some(_) if is_foreign => return Err(Refusal::AlarmOfOtherTemplate.into()),
        Some(at_ms) => Some(new_alarm(cx, key, &from.name, at_ms, from.version)?),
        None => None,
    };
    let is_same = old.as_ref().zip(wanted.as_ref()).is_some_and(|(old, wanted)| old.is_same(wanted));
    let new = match &old {
        Some(old) if !is_foreign && has_lasting_alarms(cx) => {
            old.changed_by(backend.token, wanted, cx.at.index)
        }
        Some(old) if is_foreign || is_same => Some(old.clone()),
        _ => wanted,
    };
    let changed = replace_alarm(cx, key.as_name(), new)?;

    let mut backend = cx.view().known_backend(id)?;
    backend.alarm_sequence = Some(sequence);
    if !is_foreign
        && has_lasting_alarms(cx)
        && let Some(old) = old
    {
        let is_due = old.rung_index.is_some();
        if old.is_unread_by(backend.token) {
            // Until now the due alarm kept the backend from being stopped as idle. Restart its idle timer.
            if is_due
                && !old.is_passed_over
                && let Some(activity) = backend.activity.as_mut()
            {
                activity.kept_alive_at_ms = Some(cx.now_ms);
            }
        } else if !is_same && (is_due || at_ms.is_none()) {
            let awaits_save = await_save(cx, &backend, old.at_ms)?;
            if awaits_save && is_due && backend.was_started_by_alarm() {
                backend.ended_alarm_ms.get_or_insert(old.at_ms);
            }
        }
    }
    put_backend(cx, id, &mut backend);
    Ok(changed)
}

/// Builds a waiting alarm, or refuses if the template is missing or a limit is reached. The caller saw the
/// template at log index `known_at`, so a template of the same name created later counts as missing.
fn new_alarm(
    cx: &Context,
    key: &KeyConfig,
    template: &str,
    at_ms: u64,
    known_at: u64,
) -> CommandResult<AlarmRecord> {
    let record = cx.view().template_in(&key.namespace, template)?.filter(|it| it.first_version <= known_at);
    let record = record.ok_or_else(|| Refusal::NoSuchTemplate(template.to_owned()))?;
    match cx.view().stored_alarm(key.as_name())? {
        None if cx.view().alarm_counts()?.alarms >= ALARMS_MAX => {
            Err(full(format!("the number of alarms ({ALARMS_MAX})")))
        }
        None if cx.view().namespace_alarms(&key.namespace)? >= ALARMS_PER_NAMESPACE_MAX => {
            Err(full(format!("the number of alarms in one namespace ({ALARMS_PER_NAMESPACE_MAX})")))
        }
        _ => Ok(AlarmRecord {
            template: template.to_owned(),
            template_id: record.first_version,
            tag: key.tag.clone(),
            at_ms,
            ..AlarmRecord::default()
        }),
    }
}

/// Rings a batch of due alarms. Templates get equal shares of it, so a burst in one cannot delay the others.
pub(super) fn ring_alarms(cx: &mut Context, wall_ms: u64) -> Result<Changed, StateError> {
    let mut due = Vec::new();
    let mut next_at_ms = Vec::new();
    for (row, cursor) in cx.txn.scan(Table::AlarmCursors, &[], None, CURSORS_PER_ENTRY_MAX)? {
        let TimeEntry { template, template_id, at_ms, .. } = TimeEntry::split(&cursor)?;
        let is_void = !cx.view().has_template(template, template_id)?;
        if is_void || at_ms <= wall_ms {
            let end = row_keys::due_start(template, template_id + 1, 0, &[]);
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
        let entries = cx.txn.scan(Table::AlarmTimes, &range.start, Some(&range.end), share + 1)?;
        for (done, (entry, _)) in entries.into_iter().enumerate() {
            let TimeEntry { at_ms, key, .. } = TimeEntry::split(&entry)?;
            if done == share || (!is_void && at_ms > wall_ms) {
                next_at_ms.push(if is_void { 0 } else { at_ms });
                next = Some(entry);
                break;
            } else if is_void {
                replace_alarm(cx, key, None)?;
            } else {
                ring_alarm(cx, key)?;
            }
            has_changed = true;
        }
        match next {
            Some(entry) => cx.txn.put(Table::AlarmCursors, row, entry),
            None => cx.txn.delete(Table::AlarmCursors, row),
        }
    }
    let counts = AlarmCounts { next_at_ms: next_at_ms.into_iter().min(), ..cx.view().alarm_counts()? };
    put_alarm_counts(cx, &counts);
    Ok(Changed(has_changed))
}

fn ring_alarm(cx: &mut Context, key: KeyName) -> Result<(), StateError> {
    let alarm = cx.view().stored_alarm(key)?;
    let alarm = alarm.ok_or_else(|| damaged("an entry of alarm_times has no alarm"))?;
    let held = cx.view().key(key)?;
    let mut keep = Keep { template: alarm.template.clone(), tag: alarm.tag.clone(), ..Keep::default() };
    let mut due = Due { version: 0, at_ms: cx.now_ms };
    // Apply the key's restart back-off, so that a crashing backend cannot evade it with an immediate alarm.
    if let Some((id, last)) = cx.view().last_backend(&key.with_tag(&alarm.tag))?
        && let Some(from) = last.template.as_ref().filter(|from| from.name == alarm.template)
    {
        keep.quick_ends = last.crashes(cx.now_ms).max(last.failed_starts);
        let ended_at_ms = last.changed_at_ms();
        let at_ms = keep.quick_ends.checked_sub(2).map_or(0, |n| ended_at_ms.saturating_add(back_off_ms(n)));
        if at_ms > cx.now_ms {
            let current = cx.view().template(&from.name)?.map_or(0, |current| current.version);
            due = Due { version: from.version.min(current), at_ms };
        }
        keep.last_backend = held.is_none().then_some(id);
    }
    keep.due = held.is_none().then_some(due);
    let rung = AlarmRecord { rung_index: Some(cx.at.index), ..alarm };
    replace_alarm(cx, key, Some(rung))?;
    change_rules(cx, key, |rules| {
        if rules.keep.is_none() {
            (rules.keep, rules.is_by_alarm) = (Some(keep), true);
        }
    })?;
    // Notify the key's backend, which may be waiting for its alarm.
    if let Some(id) = held.as_ref().and_then(KeyRecord::backend_id) {
        backend_changed(cx, id);
    }
    Ok(())
}

pub(crate) fn has_rung(cx: &Context, key: &KeyConfig, template: &str) -> Result<bool, StateError> {
    let alarm = cx.view().alarm(key.as_name())?;
    Ok(alarm.is_some_and(|alarm| alarm.rung_index.is_some() && alarm.template == template))
}

/// Returns true if `backend` must not be stopped as idle, because its key's alarm has rung. Returns false if
/// the backend tried to change that alarm without having read it.
pub(crate) fn is_awake_for_alarm(cx: &Context, backend: &BackendRecord) -> Result<bool, StateError> {
    let alarm = cx.view().alarm(backend.key.as_name())?;
    Ok(alarm.is_some_and(|alarm| {
        alarm.rung_index.is_some()
            && backend.template_name() == Some(&alarm.template)
            && !(alarm.is_passed_over && alarm.is_unread_by(backend.token))
    }))
}

/// Ends the key's alarm if the backend `ended` started after the alarm rang, and exited with 0 on its own.
pub(crate) fn finish_alarm(cx: &mut Context, ended: &BackendRecord) -> Result<(), StateError> {
    let has_finished = ended.exited_cleanly() && ended.termination_asked.is_none();
    if !ended.was_started_by_alarm() || !has_finished {
        return Ok(());
    }
    // Remember the finished alarm until the backend's files are saved, so that it rings again if they are
    // lost. If the backend already moved or deleted the alarm that started it, use that alarm's time.
    let mut ended_ms = ended.ended_alarm_ms;
    if let Some(alarm) = cx.view().alarm(ended.key.as_name())?
        && alarm.rung_index.is_some_and(|index| index < ended.token.index())
    {
        replace_alarm(cx, ended.key.as_name(), alarm.finished(cx.at.index))?;
        ended_ms = Some(alarm.at_ms);
    }
    ended_ms.map_or(Ok(()), |at_ms| await_save(cx, ended, at_ms).map(drop))
}
