use super::reads::AlarmReads;
use super::records::{AlarmCounts, AlarmRecord};
use crate::backends::{BackendReads, put_backend};
use crate::entry::{Changed, Context};
use crate::kept::{KeptReads, drop_keep};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_tables::old_levels::FORMAT_LEVEL_LASTING_ALARMS;
use holdfast_tables::{ReadState, StateError, Table, count_down, damaged, row_keys};
use holdfast_types::KeyName;

pub(super) struct TimeEntry<'a> {
    pub(super) template: &'a str,
    pub(super) template_id: u64,
    pub(super) at_ms: u64,
    pub(super) key: KeyName<'a>,
}

impl<'a> TimeEntry<'a> {
    pub(super) fn split(entry: &'a [u8]) -> Result<Self, StateError> {
        let split = || {
            let (template, key) = row_keys::split_due_start(entry)?;
            let (template_id, rest) = row_keys::split_timed(entry.get(template.len() + 1..)?)?;
            Some(Self { template, template_id, at_ms: row_keys::split_timed(rest)?.0, key })
        };
        split().ok_or_else(|| damaged("an entry of alarm_times"))
    }
}

pub(super) fn has_lasting_alarms(cx: &Context) -> bool {
    cx.format_level >= FORMAT_LEVEL_LASTING_ALARMS
}

/// Writes or deletes an alarm, with its index and counts. Only an alarm that has rung keeps its key running.
pub(crate) fn replace_alarm(
    cx: &mut Context,
    key: KeyName,
    new: Option<AlarmRecord>,
) -> Result<Changed, StateError> {
    let old = cx.view().stored_alarm(key)?;
    if old == new {
        return Ok(Changed(false));
    }
    let row = row_keys::key(key);
    let mut counts = cx.view().alarm_counts()?;
    let mut of_namespace = cx.view().namespace_alarms(key.namespace)?;
    if let Some(old) = &old {
        cx.txn.delete(Table::AlarmTimes, old.time_entry(&row));
        count_down(&mut counts.alarms, "alarms")?;
        count_down(&mut of_namespace, "alarms of a namespace")?;
        if old.rung_index.is_some() {
            count_down(&mut counts.rung, "alarms that have rung")?;
            if new.as_ref().is_none_or(|new| new.rung_index.is_none()) {
                end_keep_by_alarm(cx, key)?;
            }
        }
    }
    match &new {
        Some(new) => {
            cx.txn.put(Table::AlarmTimes, new.time_entry(&row), Vec::new());
            cx.put(Table::Alarms, row.clone(), new);
            (counts.alarms, of_namespace) = (counts.alarms + 1, of_namespace + 1);
            match new.rung_index {
                Some(_) => counts.rung += 1,
                None => lower_cursor(cx, new.time_entry(&row), &mut counts)?,
            }
        }
        None => cx.txn.delete(Table::Alarms, row),
    }
    cx.put_count(Table::NamespaceAlarms, row_keys::pair(key.namespace, ""), of_namespace);
    put_alarm_counts(cx, &counts);
    Ok(Changed(true))
}

pub(super) fn put_alarm_counts(cx: &mut Context, counts: &AlarmCounts) {
    cx.put(Table::Meta, row_keys::ALARM_COUNTS, counts);
}

/// Stops keeping the key running if only its alarm asked for that, and restarts its backend's idle timer.
fn end_keep_by_alarm(cx: &mut Context, key: KeyName) -> Result<(), StateError> {
    if !cx.view().key_rules(key)?.is_by_alarm {
        return Ok(());
    }
    drop_keep(cx, key)?;
    if let Some(id) = cx.view().key(key)?.as_ref().and_then(KeyRecord::backend_id)
        && let mut backend = cx.view().known_backend(id)?
        && let Some(activity) = &mut backend.activity
    {
        activity.kept_alive_at_ms = Some(cx.now_ms);
        put_backend(cx, id, &mut backend);
    }
    Ok(())
}

/// Moves the template's scan cursor in `alarm_times` back to `entry` if needed, so that `Ring` finds it.
fn lower_cursor(cx: &mut Context, entry: Vec<u8>, counts: &mut AlarmCounts) -> Result<(), StateError> {
    let TimeEntry { template, template_id, at_ms, .. } = TimeEntry::split(&entry)?;
    counts.next_at_ms = Some(counts.next_at_ms.unwrap_or(u64::MAX).min(at_ms));
    let row = row_keys::template_version(template, template_id);
    if cx.txn.get(Table::AlarmCursors, &row)?.is_none_or(|cursor| entry < cursor) {
        cx.txn.put(Table::AlarmCursors, row, entry);
    }
    Ok(())
}

/// Schedules the alarms of a deleted template for deletion by the next `Ring` entries.
pub(crate) fn void_alarms(cx: &mut Context, template: &str, template_id: u64) -> Result<(), StateError> {
    let mut counts = cx.view().alarm_counts()?;
    if counts.alarms > 0 {
        lower_cursor(
            cx,
            row_keys::due_start(template, template_id, 0, &row_keys::pair("", "")),
            &mut counts,
        )?;
        put_alarm_counts(cx, &counts);
    }
    Ok(())
}
