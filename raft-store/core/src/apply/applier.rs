//! One entry while it is applied: typed reads and writes, and what is kept until its end.

use super::{Position, Tally};
use crate::codec::{Format, encode_at};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::outcome::{Renewal, RenewedKey, Wakeup};
use crate::records::{
    ActionRecord, BackendRecord, ChecksumsRecord, ClusterRecord, DroneRecord, KeyChange, KeyEventRecord,
    KeyRecord, ProgressRecord,
};
use crate::txn::{Head, Txn};
use crate::view::View;
use holdfast_types::planted::{Bug, planted, wall_ms};
use std::collections::BTreeSet;

/// Number of the `Spawn` action within its entry. `Terminate` actions are numbered from 1.
pub(super) const SPAWN_SUB: u32 = 0;

/// Applies one entry. Each file of this folder adds the methods for its commands.
pub(super) struct Applier<'s, 'b, R: ReadState + ?Sized> {
    pub(super) txn: &'s mut Txn<'b, R>,
    pub(super) at: Position,
    /// Cluster time of this entry, in milliseconds.
    pub(super) now_ms: u64,
    /// See [`crate::command::Stamp::own_term_only`].
    pub(super) own_term_only: bool,
    /// The format level in force ([`crate::codec`]).
    pub(super) format_level: u32,
    /// Written back when the entry ends.
    pub(super) progress: ProgressRecord,
    /// Read by every entry that publishes a checksum; [`Self::put_checksums`] writes it.
    pub(super) checksums: ChecksumsRecord,
    /// While it is set, no key is acquired or renewed ([`crate::records::SuccessorsRecord`]).
    pub(super) superseded_by: Option<String>,
    /// `None` until the cluster is formed.
    pub(super) cluster: Option<ClusterRecord>,
    pub(super) tally: Tally,
    /// See [`super::Applied::replayed`].
    pub(super) replayed: bool,
    wakeups: BTreeSet<Wakeup>,
    next_terminate_sub: u32,
    next_key_event: u32,
}

/// Stops the replica if an invariant is broken.
pub(super) fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), StateError> {
    if holds { Ok(()) } else { Err(damaged(otherwise())) }
}

/// Takes one from a count of records.
pub(super) fn count_down(count: &mut u64, what: &str) -> Result<(), StateError> {
    *count = count.checked_sub(1).ok_or_else(|| damaged(format!("there are fewer than no {what}")))?;
    Ok(())
}

impl<'s, 'b, R: ReadState + ?Sized> Applier<'s, 'b, R> {
    pub(super) fn new(
        txn: &'s mut Txn<'b, R>,
        at: Position,
        own_term_only: bool,
        Head { format_level, cluster, progress, checksums, superseded_by }: Head,
    ) -> Self {
        Self {
            txn,
            at,
            now_ms: if planted(Bug::ApplyReadsTheClock) { wall_ms() } else { progress.cluster_time_ms },
            own_term_only,
            format_level,
            progress,
            checksums,
            superseded_by,
            cluster,
            tally: Tally::default(),
            replayed: false,
            wakeups: BTreeSet::new(),
            next_terminate_sub: SPAWN_SUB + 1,
            next_key_event: 0,
        }
    }

    pub(super) fn finish(self) -> (Head, Vec<Wakeup>, Tally) {
        let Self { format_level, cluster, progress, checksums, superseded_by, tally, .. } = self;
        let head = Head { format_level, cluster, progress, checksums, superseded_by };
        (head, self.wakeups.into_iter().collect(), tally)
    }

    pub(super) fn view(&self) -> View<&Txn<'b, R>> {
        View(&*self.txn)
    }

    /// The bytes of a record at the level in force.
    pub(super) fn encode(&self, record: &impl Format) -> Vec<u8> {
        encode_at(record, self.format_level)
    }

    pub(super) fn wake(&mut self, wakeup: Wakeup) {
        self.wakeups.insert(wakeup);
    }

    pub(super) fn actions_changed(&mut self, drone_id: i32) {
        self.wake(Wakeup::Actions { drone_id });
    }

    pub(super) fn backend_changed(&mut self, backend_id: &str) {
        self.wake(Wakeup::Backend { backend_id: backend_id.to_owned() });
    }

    /// The cluster's record; only `FormCluster` runs without one.
    pub(super) fn cluster(&self) -> Result<&ClusterRecord, StateError> {
        self.cluster.as_ref().ok_or_else(|| damaged("a command ran before the cluster was formed"))
    }

    pub(super) fn put_cluster(&mut self, record: ClusterRecord) {
        self.txn.put(Table::Meta, keys::CLUSTER.to_vec(), self.encode(&record));
        self.cluster = Some(record);
    }

    pub(super) fn put_checksums(&mut self, record: ChecksumsRecord) {
        self.txn.put(Table::Meta, keys::CHECKSUMS.to_vec(), self.encode(&record));
        self.checksums = record;
    }

    pub(super) fn put_key(&mut self, namespace: &str, name: &str, record: &KeyRecord) {
        self.txn.put(Table::Keys, keys::pair(namespace, name), self.encode(record));
    }

    /// Renews a key that is in no page. To write only one record, it leaves the expiry index stale.
    pub(super) fn extend_key(&mut self, namespace: &str, name: &str, mut key: KeyRecord, expiry_ms: u64) {
        key.expires_at_ms = key.expires_at_ms.max(self.now_ms.saturating_add(expiry_ms));
        let token = key.token;
        let named = || RenewedKey::Named { namespace: namespace.to_owned(), name: name.to_owned(), token };
        self.tell_renewal(named, key.expires_at_ms);
        self.put_key(namespace, name, &key);
    }

    pub(super) fn tell_renewal(&mut self, key: impl FnOnce() -> RenewedKey, expires_at_ms: u64) {
        if self.txn.tells_renewals() {
            self.wake(Wakeup::Renewed(Renewal { key: key(), at_ms: self.now_ms, expires_at_ms }));
        }
    }

    /// Records a change of who holds a key, for those who watch.
    pub(super) fn key_event(
        &mut self,
        namespace: &str,
        name: &str,
        token: u64,
        change: KeyChange,
    ) -> Result<(), StateError> {
        let kept = self.cluster()?.key_events_kept;
        let record = KeyEventRecord {
            at: (self.at.index, self.next_key_event),
            time_ms: self.now_ms,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            token,
            change,
        };
        self.txn.put(Table::KeyEvents, keys::key_event(self.progress.key_events, kept), self.encode(&record));
        self.next_key_event += 1;
        self.progress.key_events += 1;
        self.wake(Wakeup::KeyEvents);
        Ok(())
    }

    /// Adds a key to the expiry index, under its `indexed_at_ms`.
    pub(super) fn file_key(&mut self, namespace: &str, name: &str, record: &KeyRecord) {
        let at = keys::timed(record.indexed_at_ms, &keys::pair(namespace, name));
        self.txn.put(Table::KeyExpiry, at, record.token.to_be_bytes().to_vec());
    }

    /// Writes a backend, and updates its entry in `backend_ends`.
    pub(super) fn put_backend(&mut self, id: &str, record: &mut BackendRecord) {
        self.file_backend_end(id, record);
        self.txn.put(Table::Backends, id.as_bytes().to_vec(), self.encode(record));
    }

    /// Updates the entry of a backend in `backend_ends`. The caller writes the record.
    pub(super) fn file_backend_end(&mut self, id: &str, record: &mut BackendRecord) {
        let ends_at_ms = record.ends_at_ms();
        self.refile(Table::BackendEnds, id.as_bytes(), record.end_filed_at_ms, ends_at_ms);
        record.end_filed_at_ms = ends_at_ms;
    }

    /// Moves the entry of `row` in an index by time. `None` stands for no entry.
    pub(super) fn refile(&mut self, table: Table, row: &[u8], from_ms: Option<u64>, to_ms: Option<u64>) {
        if from_ms == to_ms {
            return;
        }
        if let Some(at_ms) = from_ms {
            self.txn.delete(table, keys::timed(at_ms, row));
        }
        if let Some(at_ms) = to_ms {
            self.txn.put(table, keys::timed(at_ms, row), Vec::new());
        }
    }

    /// A drone, unless it has a newer session: a message of an older one may come from an earlier process.
    pub(super) fn drone_of_session(&self, id: i32, session: &str) -> Result<Option<DroneRecord>, StateError> {
        let is_newest = |drone: &DroneRecord| drone.session.id == session || planted(Bug::OldSessionsCount);
        Ok(self.view().drone(id)?.filter(is_newest))
    }

    pub(super) fn put_drone(&mut self, id: i32, record: &DroneRecord) {
        self.txn.put(Table::Drones, keys::drone(id), self.encode(record));
    }

    /// Moves a drone to the end of `drones_heard`. The caller writes the record.
    pub(super) fn file_drone(&mut self, id: i32, record: &mut DroneRecord) {
        let from_ms = record.heard_filed_at_ms.replace(self.now_ms);
        self.refile(Table::DronesHeard, &keys::drone(id), from_ms, Some(self.now_ms));
    }

    pub(super) fn put_action(&mut self, drone_id: i32, (index, sub): (u64, u32), record: &ActionRecord) {
        self.txn.put(Table::Actions, keys::action(drone_id, index, sub), self.encode(record));
        self.actions_changed(drone_id);
    }

    /// Deletes an action if it is there. No session is woken, since there is nothing new to send.
    pub(super) fn delete_action(
        &mut self,
        drone_id: i32,
        (index, sub): (u64, u32),
    ) -> Result<(), StateError> {
        let key = keys::action(drone_id, index, sub);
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
}
