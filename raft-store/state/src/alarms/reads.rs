use super::records::{AlarmCounts, AlarmRecord, UnsavedAlarm};
use crate::backends::{BackendReads, BackendRecord};
use crate::files::FileReads;
use crate::templates::TemplateReads;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, key_of, row_keys};
use holdfast_types::files::{HomeState, OnLoss, SaveProblemKind, Writes};
use holdfast_types::{DroneId, FencingToken, KeyConfig, KeyName};

/// Whether the file writes of a backend that finished an alarm are saved, lost or still pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlarmResults {
    /// The writes are saved, an operator deleted the files, or the alarm's template was deleted.
    Settled,
    /// The writes are in the local files of a backend that is still running, with fencing token `token`.
    InUse { token: FencingToken },
    /// The writes are only on the drone where the key last ran, which has yet to save them.
    AtHome,
    /// The key has restarted from files that lack the backend's writes, or its next start would.
    Lost,
}

#[ext(AlarmReads)]
pub impl<R: ReadState> View<R> {
    fn alarm_counts(&self) -> Result<AlarmCounts, StateError> {
        Ok(self.read(Table::Meta, row_keys::ALARM_COUNTS)?.unwrap_or_default())
    }

    /// Returns a key's alarm, unless its template was deleted.
    fn alarm(&self, key: KeyName) -> Result<Option<AlarmRecord>, StateError> {
        let Some(alarm) = self.stored_alarm(key)? else { return Ok(None) };
        Ok(self.has_template(&alarm.template, alarm.template_id)?.then_some(alarm))
    }

    fn stored_alarm(&self, key: KeyName) -> Result<Option<AlarmRecord>, StateError> {
        self.read(Table::Alarms, &row_keys::key(key))
    }

    /// Returns a key's finished alarm whose backend's writes await a save, unless its template was deleted.
    fn unsaved_alarm(&self, key: KeyName) -> Result<Option<UnsavedAlarm>, StateError> {
        let Some(alarm) = self.stored_unsaved_alarm(key)? else { return Ok(None) };
        Ok(self.has_template(&alarm.template, alarm.template_id)?.then_some(alarm))
    }

    fn stored_unsaved_alarm(&self, key: KeyName) -> Result<Option<UnsavedAlarm>, StateError> {
        self.read(Table::UnsavedAlarms, &row_keys::key(key))
    }

    fn unsaved_alarms(
        &self,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<(KeyConfig, UnsavedAlarm)>, StateError> {
        self.records(Table::UnsavedAlarms, &row_keys::after(after.to_vec()), None, limit, key_of)
    }

    /// Returns whether the writes of the backend that ended `alarm` are saved, lost or still pending.
    fn alarm_results(
        &self,
        key: KeyName,
        alarm: &UnsavedAlarm,
        now_ms: u64,
    ) -> Result<AlarmResults, StateError> {
        let key = key.with_tag("");
        let record = self.files(&key)?.unwrap_or_default();
        if record.is_deleted() || !self.has_template(&alarm.template, alarm.template_id)? {
            return Ok(AlarmResults::Settled);
        }
        let epoch = self.owned_files_store(&record.store)?.map_or(0, |store| store.epoch);
        let token = match record.writes_of(alarm.token.0, epoch) {
            Writes::Saved => return Ok(AlarmResults::Settled),
            Writes::Lost | Writes::Unknown => return Ok(AlarmResults::Lost),
            Writes::AtHome { token } => FencingToken(token),
        };
        if self.held_key(&key, now_ms)?.is_some_and(|held| held.token == token) {
            return Ok(AlarmResults::InUse { token });
        }
        // Do not count the writes as lost just because their live drone cannot save them: the file store may
        // be down for every drone.
        let is_lost = match self.home_state(&record, alarm.ttl_ms, now_ms)? {
            HomeState::Declared => true,
            _ if alarm.on_loss != OnLoss::Resume => false,
            HomeState::Gone => true,
            HomeState::Present => record.has_save_problem(SaveProblemKind::Missing),
        };
        Ok(if is_lost { AlarmResults::Lost } else { AlarmResults::AtHome })
    }

    fn has_template(&self, name: &str, template_id: u64) -> Result<bool, StateError> {
        Ok(self.template(name)?.is_some_and(|template| template.first_version == template_id))
    }

    fn namespace_alarms(&self, namespace: &str) -> Result<u64, StateError> {
        let row = row_keys::pair(namespace, "");
        self.count(Table::NamespaceAlarms, &row, "a namespace's number of alarms")
    }

    /// Returns a backend's record if, at `now_ms`, it holds its key on drone `drone_id` with `token`.
    fn holding_backend(
        &self,
        drone_id: DroneId,
        backend_id: &str,
        token: FencingToken,
        now_ms: u64,
    ) -> Result<Option<BackendRecord>, StateError> {
        let Some(backend) = self.backend(backend_id)?.filter(|it| it.drone.id == drone_id) else {
            return Ok(None);
        };
        let key = self.held_key(&backend.key, now_ms)?;
        let holds = key.is_some_and(|key| key.backend_id() == Some(backend_id) && key.token == token);
        Ok(holds.then_some(backend))
    }
}
