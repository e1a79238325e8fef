//! The end of a backend, and of its key.

use super::applier::{Applier, SPAWN_SUB, count_down, ensure};
use crate::codec::FORMAT_LEVEL_PLACEMENT;
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::SUPPLIED_ID_KEEP_MS;
use crate::outcome::{Outcome, Refusal, Wakeup};
use crate::records::{BackendRecord, KeyChange, KeyHolder, KeyRecord};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{BackendState, BackendStatus, TerminationKind, TerminationReason};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(super) fn revoke_key(&mut self, namespace: &str, name: &str) -> Result<Outcome, StateError> {
        let Some(key) = self.view().key(namespace, name)? else {
            return Ok(Outcome::Refused(Refusal::NoSuchKey));
        };
        if key.expires_at_ms > self.now_ms {
            return Ok(Outcome::Refused(Refusal::NotExpired));
        }
        self.end_expired(namespace, name, &key)?;
        Ok(Outcome::Updated(true))
    }

    /// Frees an expired key, and records the backend that held it as lost.
    pub(super) fn end_expired(
        &mut self,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
    ) -> Result<(), StateError> {
        ensure(key.expires_at_ms <= self.now_ms, || format!("key {name:?} is ended before its expiry"))?;
        self.tally.expired_keys += 1;
        match &key.holder {
            KeyHolder::Backend { id, .. } => self.end_lost(id, namespace, name, key),
            KeyHolder::Program { .. } => self.free_key(namespace, name, key, None),
        }
    }

    /// Frees a backend's key and records the backend as lost. If the drone returns, it is told to kill it.
    pub(super) fn end_lost(
        &mut self,
        id: &str,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
    ) -> Result<(), StateError> {
        let mut backend = self.view().known_backend(id)?;
        ensure(backend.token == key.token, || {
            format!("key {name:?} has token {} and its backend {}", key.token, backend.token)
        })?;
        self.free_key(namespace, name, key, None)?;
        if backend.state().status() != BackendStatus::Terminated {
            let lost = BackendState::lost(backend.state().status());
            self.record_state(id, &mut backend, lost)?;
            self.delete_action(backend.drone.id, (backend.token, SPAWN_SUB))?;
            let kind = TerminationKind::Hard;
            let reason = TerminationReason::KeyExpired;
            self.queue_terminate(id, &mut backend, kind, reason)?;
        }
        if !planted(Bug::LostBackendsStayForever) {
            self.file_terminated(id, &backend);
        }
        self.put_backend(id, &mut backend);
        Ok(())
    }

    /// Lets the sweep delete a backend that has terminated and holds no key.
    pub(super) fn file_terminated(&mut self, id: &str, backend: &BackendRecord) {
        if let Some((at_ms, _)) = backend.history.last() {
            self.txn.put(Table::Terminated, keys::timed(*at_ms, id.as_bytes()), Vec::new());
        }
    }

    /// `ended` is the backend whose reported end frees the key.
    pub(super) fn free_key(
        &mut self,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
        ended: Option<&BackendRecord>,
    ) -> Result<(), StateError> {
        let has_expired = key.expires_at_ms <= self.now_ms;
        let change = if has_expired { KeyChange::Expired } else { KeyChange::Released };
        self.key_event(namespace, name, key.token, change)?;
        self.txn.delete(Table::Keys, keys::pair(namespace, name));
        self.unfile_key(namespace, name, key)?;
        count_down(&mut self.progress.keys_held, "held keys")?;
        self.wake(Wakeup::KeyFreed { namespace: namespace.to_owned(), name: name.to_owned() });
        if self.format_level >= FORMAT_LEVEL_PLACEMENT
            && let Some(id) = key.backend_id()
        {
            self.txn.put(Table::FailedStarts, keys::pair(namespace, name), id.as_bytes().to_vec());
        }
        self.schedule_restart(namespace, name, key, ended)
    }

    /// Records a later state of a backend. The caller writes the record, and calls [`Self::file_terminated`] once the key of a
    /// terminated backend is free.
    pub(super) fn record_state(
        &mut self,
        id: &str,
        backend: &mut BackendRecord,
        state: BackendState,
    ) -> Result<(), StateError> {
        let status = state.status();
        ensure(status > backend.state().status(), || {
            format!("backend {id} would go from {} to {status}", backend.state().status())
        })?;
        let was_ready = backend.was_ready();
        backend.history.push((self.now_ms, state));
        if !was_ready && backend.was_ready() {
            self.start_has_worked(backend)?;
        }
        // An end that has begun is not taken back.
        backend.ends_as_idle &= status < BackendStatus::Terminating;
        if status == BackendStatus::Terminated {
            self.txn.delete(Table::DroneBackends, keys::drone_backend(backend.drone.id, id));
            self.count_code_backend(backend)?;
            if backend.id_supplied {
                let forget_at_ms = self.now_ms.saturating_add(SUPPLIED_ID_KEEP_MS);
                self.txn.put(Table::SuppliedEnds, keys::timed(forget_at_ms, id.as_bytes()), Vec::new());
            }
            let mut drone = self.view().known_drone(backend.drone.id)?;
            count_down(&mut drone.backend_count, "backends of a drone")?;
            drone.backends_digest = drone.backends_digest.map(|digest| digest.without(id));
            let bytes = backend.start.as_ref().map_or(0, |start| start.memory_bytes);
            drone.change_scheduling(|scheduling| {
                scheduling.declared_bytes = scheduling.declared_bytes.saturating_sub(bytes)
            });
            self.put_drone(backend.drone.id, &drone);
            self.judge_trial(id, backend, &drone)?;
        }
        self.backend_changed(id);
        Ok(())
    }
}
