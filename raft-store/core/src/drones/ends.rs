//! The end of a backend.

use crate::backends::{BackendRecord, SUPPLIED_ID_KEEP_MS};
use crate::entry::{Applier, SPAWN_SUB, count_down, ensure};
use crate::keys::KeyRecord;
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{BackendState, BackendStatus, TerminationKind, TerminationReason};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Frees a backend's key and records the backend as lost. If the drone returns, it is told to kill it.
    pub(crate) fn end_lost(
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
            self.txn.delete(Table::DroneBackends, row_keys::drone_backend(backend.drone.id, id));
            self.count_code_backend(backend)?;
            if backend.id_supplied {
                let forget_at_ms = self.now_ms.saturating_add(SUPPLIED_ID_KEEP_MS);
                self.txn.put(Table::SuppliedEnds, row_keys::timed(forget_at_ms, id.as_bytes()), Vec::new());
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
