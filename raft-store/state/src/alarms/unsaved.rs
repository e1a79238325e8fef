//! Remembers an ended alarm until the files that its backend wrote up to then are saved to the store. If
//! those writes are lost, the alarm is set again, so that its work is redone.
//!
//! ```text
//!   exit with 0, move, delete ──▶ unsaved ─┬─ saved ──▶ forgotten
//!                                          └─ lost ───▶ set again, at its old time
//! ```
//!
//! An unsaved alarm starts no backend, so a slow save repeats no work. Each change of the key's files record
//! re-evaluates the alarm. Two events are not in the Raft log, so the leader proposes
//! [`crate::alarms::AlarmCommand::Settle`] for them: the drone that has the key's files falls silent, or a
//! running backend begins a save after the alarm ended.

use super::reads::{AlarmReads, AlarmResults};
use super::records::{AlarmRecord, UnsavedAlarm};
use super::writes::{has_lasting_alarms, put_alarm_counts, replace_alarm};
use crate::backends::{BackendReads, BackendRecord, put_backend};
use crate::entry::Context;
use crate::templates::TemplateReads;
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_tables::{ReadState, StateError, Table, count_down, row_keys};
use holdfast_types::KeyName;

/// Records that `backend` ended its alarm for `at_ms`. Returns false if there is no save to wait for.
pub(super) fn await_save(cx: &mut Context, backend: &BackendRecord, at_ms: u64) -> Result<bool, StateError> {
    if !has_lasting_alarms(cx) {
        return Ok(false);
    }
    let files = backend.start.as_ref().and_then(|start| start.files.as_ref());
    let Some((files, from)) = files.zip(backend.template.as_ref()) else { return Ok(false) };
    let Some(template) = cx.view().template(&from.name)?.filter(|it| it.first_version <= from.version) else {
        return Ok(false);
    };
    let key = &backend.key;
    // Merge with the key's earlier unsaved alarm, if any: both wait for a save of the same local files.
    let earlier = cx.view().unsaved_alarm(key.as_name())?;
    let unsaved = UnsavedAlarm {
        template: from.name.clone(),
        template_id: template.first_version,
        tag: key.tag.clone(),
        at_ms: earlier.map_or(at_ms, |earlier| earlier.at_ms.min(at_ms)),
        token: backend.token,
        on_loss: files.on_loss,
        ttl_ms: cx.cluster()?.lease.or_ttl(backend.ttl_ms).expiry_ms,
        index: cx.at.index,
        since_ms: cx.now_ms,
    };
    put_unsaved_alarm(cx, key.as_name(), Some(&unsaved))?;
    // Check for the save at once, because it may have been committed before the exit was reported.
    Ok(!settle_unsaved_alarm(cx, key.as_name(), None)?)
}

/// Applies [`crate::alarms::AlarmCommand::Settle`]. Returns true if it removed an unsaved alarm.
pub(crate) fn settle_unsaved_alarm(
    cx: &mut Context,
    key: KeyName,
    saved_index: Option<u64>,
) -> Result<bool, StateError> {
    let Some(unsaved) = cx.view().stored_unsaved_alarm(key)? else { return Ok(false) };
    match cx.view().alarm_results(key, &unsaved, cx.now_ms)? {
        _ if saved_index >= Some(unsaved.index) => {}
        AlarmResults::Settled => {}
        AlarmResults::Lost => reinstate_alarm(cx, key, unsaved)?,
        AlarmResults::InUse { .. } | AlarmResults::AtHome => return Ok(false),
    }
    put_unsaved_alarm(cx, key, None)?;
    Ok(true)
}

/// Restores an alarm whose writes were lost. The alarm limits are skipped, since it was accepted before.
fn reinstate_alarm(cx: &mut Context, key: KeyName, unsaved: UnsavedAlarm) -> Result<(), StateError> {
    let UnsavedAlarm { template, template_id, tag, at_ms, .. } = unsaved;
    let index = cx.at.index;
    let alarm = match cx.view().alarm(key)? {
        // Do not restore the alarm if the key now has an alarm of another template.
        Some(other) if other.template != template => return Ok(()),
        Some(next) => next.with_unread(at_ms, index),
        None => {
            let unread = AlarmRecord { unread_since: Some(index), ..AlarmRecord::default() };
            Some(AlarmRecord { template, template_id, tag, at_ms, ..unread })
        }
    };
    replace_alarm(cx, key, alarm).map(drop)
}

/// Cancels the key's unsaved alarm, if the caller `may_use` its template. Returns whether there was one.
pub(crate) fn cancel_unsaved_alarm(
    cx: &mut Context,
    key: KeyName,
    may_use: impl Fn(&String) -> bool,
) -> Result<bool, StateError> {
    if let Some(id) = cx.view().key(key)?.as_ref().and_then(KeyRecord::backend_id)
        && let mut backend = cx.view().known_backend(id)?
        && backend.template.as_ref().is_some_and(|from| may_use(&from.name))
        && backend.ended_alarm_ms.take().is_some()
    {
        put_backend(cx, id, &mut backend);
    }
    let is_waiting = cx.view().unsaved_alarm(key)?.is_some_and(|it| may_use(&it.template));
    if is_waiting {
        put_unsaved_alarm(cx, key, None)?;
    }
    Ok(is_waiting)
}

fn put_unsaved_alarm(cx: &mut Context, key: KeyName, new: Option<&UnsavedAlarm>) -> Result<(), StateError> {
    let row = row_keys::key(key);
    let mut counts = cx.view().alarm_counts()?;
    if cx.txn.get(Table::UnsavedAlarms, &row)?.is_some() {
        count_down(&mut counts.unsaved, "unsaved alarms")?;
    }
    counts.unsaved += u64::from(new.is_some());
    cx.put_or_delete(Table::UnsavedAlarms, row, new);
    put_alarm_counts(cx, &counts);
    Ok(())
}
