//! Passes each command for alarms to its rule.

use super::commands::AlarmCommand;
use super::records::AlarmRecord;
use crate::entry::{Applier, Outcome, Refusal};
use crate::tables::{ReadState, StateError};
use holdfast_types::KeyConfig;
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn alarm(&mut self, command: &AlarmCommand) -> Result<Outcome, StateError> {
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

    /// Also deletes an alarm that has rung or may ring again, which would go on restarting the key.
    pub(crate) fn unkeep(
        &mut self,
        KeyConfig { namespace, name, .. }: &KeyConfig,
    ) -> Result<Outcome, StateError> {
        let was_unsaved = self.cancel_unsaved_alarm(namespace, name, |_| true)?;
        if self.view().stored_alarm(namespace, name)?.is_none_or(|alarm| alarm.rung_index.is_none()) {
            let dropped = self.drop_keep(namespace, name)?;
            return Ok(if was_unsaved { Outcome::Updated(true) } else { dropped });
        }
        let deleted = self.replace_alarm(namespace, name, None)?;
        self.drop_keep(namespace, name).map(|_| deleted)
    }
}
