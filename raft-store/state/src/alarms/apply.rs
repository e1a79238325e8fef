//! Applies the alarm commands, and `unkeep`, which also deletes an alarm that would restart its key.

use super::commands::AlarmCommand;
use super::reads::AlarmReads;
use super::records::AlarmRecord;
use super::rules::{change_alarm, ring_alarms, wake_key};
use super::unsaved::{cancel_unsaved_alarm, settle_unsaved_alarm};
use super::writes::replace_alarm;
use crate::entry::{Context, Outcome, Refusal};
use crate::kept::{KeptReads, drop_keep};
use holdfast_tables::StateError;
use holdfast_types::KeyConfig;

pub(crate) fn apply_alarm(cx: &mut Context, command: &AlarmCommand) -> Result<Outcome, StateError> {
    match command {
        AlarmCommand::Wake { key, template, at_ms } => {
            let rules = cx.view().key_rules(&key.namespace, &key.name)?;
            if rules.operators_keep().is_some_and(|keep| keep.template != *template || keep.tag != key.tag) {
                return Ok(Outcome::Refused(Refusal::Kept));
            }
            wake_key(cx, key, template, *at_ms)
        }
        AlarmCommand::Cancel { namespace, name, templates } => {
            let may_use = |template: &String| templates.as_ref().is_none_or(|it| it.contains(template));
            let was_unsaved = cancel_unsaved_alarm(cx, namespace, name, may_use)?;
            if cx.view().alarm(namespace, name)?.is_none_or(|alarm| !may_use(&alarm.template)) {
                return Ok(Outcome::Updated(was_unsaved));
            }
            replace_alarm(cx, namespace, name, None)
        }
        AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms } => {
            let holder = cx.view().holding_backend(*drone_id, backend_id, *token, cx.now_ms)?;
            let Some(backend) = holder else { return Ok(Outcome::Refused(Refusal::NotHolder)) };
            change_alarm(cx, backend_id, &backend, *sequence, *at_ms)
        }
        AlarmCommand::Ring { wall_ms } => ring_alarms(cx, *wall_ms),
        AlarmCommand::MarkRead { namespace, name, index } => {
            let alarm = cx.view().alarm(namespace, name)?.filter(|it| it.unread_since == Some(*index));
            let Some(alarm) = alarm else { return Ok(Outcome::Updated(false)) };
            let read = AlarmRecord { unread_since: None, is_passed_over: false, ..alarm };
            replace_alarm(cx, namespace, name, Some(read))
        }
        AlarmCommand::Settle { namespace, name, saved_index } => {
            settle_unsaved_alarm(cx, namespace, name, *saved_index).map(Outcome::Updated)
        }
    }
}

/// Stops keeping a key running. Also deletes an alarm that would restart the key: one that has rung, or a
/// finished one that rings again if its backend's writes are lost.
pub(crate) fn unkeep_key(
    cx: &mut Context,
    KeyConfig { namespace, name, .. }: &KeyConfig,
) -> Result<Outcome, StateError> {
    let was_unsaved = cancel_unsaved_alarm(cx, namespace, name, |_| true)?;
    if cx.view().stored_alarm(namespace, name)?.is_none_or(|alarm| alarm.rung_index.is_none()) {
        let dropped = drop_keep(cx, namespace, name)?;
        return Ok(if was_unsaved { Outcome::Updated(true) } else { dropped });
    }
    let deleted = replace_alarm(cx, namespace, name, None)?;
    drop_keep(cx, namespace, name).map(|_| deleted)
}
