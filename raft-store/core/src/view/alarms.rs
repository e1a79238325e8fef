//! Reads of alarms.

use super::{View, read};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::records::{AlarmCounts, AlarmRecord, BackendRecord};

impl<R: ReadState> View<R> {
    pub fn alarm_counts(&self) -> Result<AlarmCounts, StateError> {
        Ok(read(&self.0, Table::Meta, keys::ALARM_COUNTS)?.unwrap_or_default())
    }

    /// The alarm of a key. One whose template was deleted does not count.
    pub fn alarm(&self, namespace: &str, name: &str) -> Result<Option<AlarmRecord>, StateError> {
        let Some(alarm) = self.stored_alarm(namespace, name)? else { return Ok(None) };
        Ok(self.has_template(&alarm.template, alarm.template_id)?.then_some(alarm))
    }

    pub(crate) fn stored_alarm(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<AlarmRecord>, StateError> {
        read(&self.0, Table::Alarms, &keys::pair(namespace, name))
    }

    pub(crate) fn has_template(&self, name: &str, template_id: u64) -> Result<bool, StateError> {
        Ok(self.template(name)?.is_some_and(|template| template.first_version == template_id))
    }

    /// The number of a namespace's rows in `alarms`.
    pub fn namespace_alarms(&self, namespace: &str) -> Result<u64, StateError> {
        let Some(count) = self.0.get(Table::NamespaceAlarms, &keys::pair(namespace, ""))? else {
            return Ok(0);
        };
        count.try_into().map(u64::from_be_bytes).map_err(|_| damaged("a namespace's number of alarms"))
    }

    /// The record of a backend, provided that it holds its key at `now_ms`, on this drone and with this token.
    pub fn holding_backend(
        &self,
        drone_id: i32,
        backend_id: &str,
        token: u64,
        now_ms: u64,
    ) -> Result<Option<BackendRecord>, StateError> {
        let Some(backend) = self.backend(backend_id)?.filter(|it| it.drone.id == drone_id) else {
            return Ok(None);
        };
        let key = self.key(&backend.key.namespace, &backend.key.name)?;
        let holds = key.is_some_and(|key| {
            key.backend_id() == Some(backend_id) && key.token == token && key.expires_at_ms > now_ms
        });
        Ok(holds.then_some(backend))
    }
}
