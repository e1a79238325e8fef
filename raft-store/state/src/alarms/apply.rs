//! Applies the alarm commands, and the command that stops keeping a key running, which may delete its alarm.

use super::commands::AlarmCommand;
use super::reads::AlarmReads;
use super::records::AlarmRecord;
use super::rules::{change_alarm, ring_alarms, wake_key};
use super::unsaved::{cancel_unsaved_alarm, settle_unsaved_alarm};
use super::writes::replace_alarm;
use crate::entry::{Changed, CommandResult, Context, Refusal};
use crate::kept::{KeptReads, drop_keep};
use holdfast_tables::StateError;
use holdfast_types::KeyName;

pub(crate) fn apply_alarm(cx: &mut Context, command: &AlarmCommand) -> CommandResult<Changed> {
    match command {
        AlarmCommand::Wake { key, template, at_ms } => {
            let rules = cx.view().key_rules(key.as_name())?;
            if rules.operators_keep().is_some_and(|keep| keep.template != *template || keep.tag != key.tag) {
                return Err(Refusal::Kept.into());
            }
            wake_key(cx, key, template, *at_ms)
        }
        AlarmCommand::Cancel { namespace, name, templates } => {
            let key = KeyName { namespace, name };
            let may_use = |template: &String| templates.as_ref().is_none_or(|it| it.contains(template));
            let was_unsaved = cancel_unsaved_alarm(cx, key, may_use)?;
            if cx.view().alarm(key)?.is_none_or(|alarm| !may_use(&alarm.template)) {
                return Ok(Changed(was_unsaved));
            }
            Ok(replace_alarm(cx, key, None)?)
        }
        AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms } => {
            let holder = cx.view().holding_backend(*drone_id, backend_id, *token, cx.now_ms)?;
            change_alarm(cx, backend_id, &holder.ok_or(Refusal::NotHolder)?, *sequence, *at_ms)
        }
        AlarmCommand::Ring { wall_ms } => Ok(ring_alarms(cx, *wall_ms)?),
        AlarmCommand::MarkRead { namespace, name, index } => {
            let key = KeyName { namespace, name };
            let alarm = cx.view().alarm(key)?.filter(|it| it.unread_since == Some(*index));
            let Some(alarm) = alarm else { return Ok(Changed(false)) };
            let read = AlarmRecord { unread_since: None, is_passed_over: false, ..alarm };
            Ok(replace_alarm(cx, key, Some(read))?)
        }
        AlarmCommand::Settle { namespace, name, saved_index } => {
            Ok(Changed(settle_unsaved_alarm(cx, KeyName { namespace, name }, *saved_index)?))
        }
    }
}

/// Stops keeping a key running. Also deletes any alarm that would restart the key: an alarm that has rung, or
/// a finished alarm that would ring again if its backend's writes were lost.
pub(crate) fn unkeep_key(cx: &mut Context, key: KeyName) -> Result<Changed, StateError> {
    let was_unsaved = cancel_unsaved_alarm(cx, key, |_| true)?;
    if cx.view().stored_alarm(key)?.is_none_or(|alarm| alarm.rung_index.is_none()) {
        let Changed(was_kept) = drop_keep(cx, key)?;
        return Ok(Changed(was_kept || was_unsaved));
    }
    let deleted = replace_alarm(cx, key, None)?;
    drop_keep(cx, key).map(|_| deleted)
}
