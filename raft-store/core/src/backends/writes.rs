//! Writes of backends, drones and orders, with their indexes.

use super::action_record::ActionRecord;
use super::drone_record::DroneRecord;
use super::records::{BackendRecord, Presence};
use crate::entry::{Applier, Wakeup, count_down};
use crate::keys::Renewer;
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::planted::{Bug, planted};

impl<'s, 'b, R: ReadState + ?Sized> Applier<'s, 'b, R> {
    pub(crate) fn actions_changed(&mut self, drone_id: i32) {
        self.wake(Wakeup::Actions { drone_id });
    }

    pub(crate) fn backend_changed(&mut self, backend_id: &str) {
        self.wake(Wakeup::Backend { backend_id: backend_id.to_owned() });
    }

    /// Writes a backend, and updates its entry in `backend_ends`.
    pub(crate) fn put_backend(&mut self, id: &str, record: &mut BackendRecord) {
        self.file_backend_end(id, record);
        self.txn.put(Table::Backends, id.as_bytes().to_vec(), self.encode(record));
    }

    /// Updates the entry of a backend in `backend_ends`. The caller writes the record.
    pub(crate) fn file_backend_end(&mut self, id: &str, record: &mut BackendRecord) {
        let ends_at_ms = record.ends_at_ms();
        self.refile(Table::BackendEnds, id.as_bytes(), record.end_filed_at_ms, ends_at_ms);
        record.end_filed_at_ms = ends_at_ms;
    }

    /// A drone, unless it has a newer session: a message of an older one may come from an earlier process.
    pub(crate) fn drone_of_session(&self, id: i32, session: &str) -> Result<Option<DroneRecord>, StateError> {
        let is_newest = |drone: &DroneRecord| drone.session.id == session || planted(Bug::OldSessionsCount);
        Ok(self.view().drone(id)?.filter(is_newest))
    }

    pub(crate) fn put_drone(&mut self, id: i32, record: &DroneRecord) {
        self.txn.put(Table::Drones, row_keys::drone(id), self.encode(record));
    }

    /// Moves a drone to the end of `drones_heard`. The caller writes the record.
    pub(crate) fn file_drone(&mut self, id: i32, record: &mut DroneRecord) {
        let from_ms = record.heard_filed_at_ms.replace(self.now_ms);
        self.refile(Table::DronesHeard, &row_keys::drone(id), from_ms, Some(self.now_ms));
    }

    pub(crate) fn put_action(&mut self, drone_id: i32, (index, sub): (u64, u32), record: &ActionRecord) {
        self.txn.put(Table::Actions, row_keys::action(drone_id, index, sub), self.encode(record));
        self.actions_changed(drone_id);
    }

    /// Deletes an action if it is there. No session is woken, since there is nothing new to send.
    pub(crate) fn delete_action(
        &mut self,
        drone_id: i32,
        (index, sub): (u64, u32),
    ) -> Result<(), StateError> {
        let key = row_keys::action(drone_id, index, sub);
        if self.txn.get(Table::Actions, &key)?.is_some() {
            self.txn.delete(Table::Actions, key);
        }
        Ok(())
    }

    pub(super) fn next_terminate_key(&mut self) -> (u64, u32) {
        let sub = self.next_terminate_sub;
        self.next_terminate_sub += 1;
        (self.at.index, sub)
    }

    /// Makes a backend [`Presence::Leaving`]. The caller writes the record.
    pub(crate) fn mark_leaving(&mut self, id: &str, backend: &mut BackendRecord) -> Result<(), StateError> {
        backend.drone.presence = Presence::Leaving;
        self.doubt_renewals(Renewer::Drone(backend.drone.id), id)
    }

    /// Lets the sweep delete a backend that has terminated and holds no key.
    pub(crate) fn file_terminated(&mut self, id: &str, backend: &BackendRecord) {
        if let Some((at_ms, _)) = backend.history.last() {
            self.txn.put(Table::Terminated, row_keys::timed(*at_ms, id.as_bytes()), Vec::new());
        }
    }

    /// Forgets up to `limit` supplied ids that are reusable by `until_ms`. Returns whether there was one.
    pub(crate) fn forget_supplied_ids(&mut self, until_ms: u64, limit: usize) -> Result<bool, StateError> {
        let ids = self.take_due(Table::SuppliedEnds, until_ms, limit)?;
        let any = !ids.is_empty();
        for id in ids {
            self.txn.delete(Table::SuppliedIds, id.into_bytes());
            count_down(&mut self.progress.supplied_ids, "supplied backend ids")?;
        }
        Ok(any)
    }
}
