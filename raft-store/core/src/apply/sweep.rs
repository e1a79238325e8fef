//! Expired keys are freed and old records deleted, in bounded batches. Nothing depends on it but memory and those who wait: an
//! expired key can be acquired without a sweep.

use super::applier::{Applier, count_down};
use crate::codec::FORMAT_LEVEL_PLACEMENT;
use crate::command::{Sweep, SweepKey};
use crate::kv::{ReadState, StateError, Table, drone_of, keys, name_of};
use crate::limits::{DRAINED_DRONE_KEEP_MS, DRONE_KEEP_MS, SWEEP_KEYS_MAX, SWEEP_RECORDS_MAX};
use crate::outcome::Outcome;
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(super) fn sweep(&mut self, sweep: &Sweep) -> Result<Outcome, StateError> {
        for seen in sweep.keys.iter().take(SWEEP_KEYS_MAX) {
            self.sweep_key(seen)?;
        }
        self.sweep_rounds()?;
        self.sweep_pages()?;
        if sweep.records {
            self.sweep_terminated()?;
            self.sweep_idempotency()?;
            self.forget_supplied_ids(self.now_ms, SWEEP_RECORDS_MAX)?;
            self.sweep_drones()?;
            self.sweep_access_tokens()?;
            self.sweep_key_revocations()?;
            if let Some(id) = self.view().backfilled_to()? {
                self.backfill(Some(&id))?;
            }
        }
        Ok(Outcome::Done)
    }

    fn sweep_key(&mut self, seen: &SweepKey) -> Result<(), StateError> {
        let namespace = &seen.namespace;
        let name = &seen.name;
        let entry = keys::timed(seen.indexed_at_ms, &keys::pair(namespace, name));
        if self.txn.get(Table::KeyExpiry, &entry)? != Some(seen.token.to_be_bytes().to_vec()) {
            return Ok(());
        }
        let key = self.view().key(namespace, name)?;
        match key.filter(|key| key.token == seen.token && key.indexed_at_ms == seen.indexed_at_ms) {
            // The key was freed or acquired again.
            None => self.txn.delete(Table::KeyExpiry, entry),
            Some(key) if key.expires_at_ms <= self.now_ms || planted(Bug::SweepTrustsItsProposer) => {
                self.end_expired(namespace, name, &key)?
            }
            // Renewed since it was indexed.
            Some(mut key) => {
                self.txn.delete(Table::KeyExpiry, entry);
                key.indexed_at_ms = key.expires_at_ms;
                self.put_key(namespace, name, &key);
                self.file_key(namespace, name, &key);
            }
        }
        Ok(())
    }

    /// Deletes the first `limit` entries of a time index up to `until_ms`, and returns their names.
    pub(super) fn take_due(
        &mut self,
        table: Table,
        until_ms: u64,
        limit: usize,
    ) -> Result<Vec<String>, StateError> {
        let rows = self.txn.scan(table, &[], Some(&keys::after_time(until_ms)), limit)?;
        let mut due = Vec::with_capacity(rows.len());
        for (entry, _) in rows {
            due.push(name_of(table, &entry)?);
            self.txn.delete(table, entry);
        }
        Ok(due)
    }

    fn sweep_terminated(&mut self) -> Result<(), StateError> {
        let Some(until_ms) = self.now_ms.checked_sub(self.cluster()?.terminated_keep_ms) else {
            return Ok(());
        };
        for id in self.take_due(Table::Terminated, until_ms, SWEEP_RECORDS_MAX)? {
            let backend = self.view().known_backend(&id)?;
            self.delete_actions_of(&backend)?;
            self.unindex_backend(&id, &backend)?;
            if backend.failed_starts > 0 || self.format_level >= FORMAT_LEVEL_PLACEMENT {
                let key = keys::pair(&backend.key.namespace, &backend.key.name);
                if self.txn.get(Table::FailedStarts, &key)?.as_deref() == Some(id.as_bytes()) {
                    self.txn.delete(Table::FailedStarts, key);
                }
            }
            self.txn.delete(Table::Backends, id.into_bytes());
        }
        Ok(())
    }

    /// Forgets up to `limit` supplied ids that are reusable by `until_ms`. Returns whether there was one.
    pub(super) fn forget_supplied_ids(&mut self, until_ms: u64, limit: usize) -> Result<bool, StateError> {
        let ids = self.take_due(Table::SuppliedEnds, until_ms, limit)?;
        let any = !ids.is_empty();
        for id in ids {
            self.txn.delete(Table::SuppliedIds, id.into_bytes());
            count_down(&mut self.progress.supplied_ids, "supplied backend ids")?;
        }
        Ok(any)
    }

    /// Deletes the records of drones that have been silent for long and have neither backends nor unsaved files. The others are
    /// looked at again a day later.
    fn sweep_drones(&mut self) -> Result<(), StateError> {
        let Some(until_ms) = self.now_ms.checked_sub(DRONE_KEEP_MS) else { return Ok(()) };
        let end = keys::after_time(until_ms);
        for (entry, _) in self.txn.scan(Table::DronesHeard, &[], Some(&end), SWEEP_RECORDS_MAX)? {
            let drone_id = drone_of(Table::DronesHeard, &entry)?;
            let mut drone = self.view().known_drone(drone_id)?;
            let keep_ms = if drone.draining { DRAINED_DRONE_KEEP_MS } else { DRONE_KEEP_MS };
            if drone.backend_count > 0
                || self.now_ms.saturating_sub(drone.heard_at_ms()) < keep_ms
                || self.view().is_awaited_home(&drone)?
            {
                self.file_drone(drone_id, &mut drone);
                self.put_drone(drone_id, &drone);
            } else {
                self.txn.delete(Table::DronesHeard, entry);
                self.txn.delete(Table::DroneNames, keys::pair(&drone.cluster, &drone.name));
                self.txn.delete(Table::Drones, keys::drone(drone_id));
            }
        }
        Ok(())
    }

    fn sweep_access_tokens(&mut self) -> Result<(), StateError> {
        for digest in self.take_due(Table::AccessTokenEnds, self.now_ms, SWEEP_RECORDS_MAX)? {
            if let Some(token) = self.view().access_token(&digest)? {
                self.delete_access_token(&digest, &token)?;
            }
        }
        Ok(())
    }

    fn sweep_idempotency(&mut self) -> Result<(), StateError> {
        for key in self.take_due(Table::IdempotencyExpiry, self.now_ms, SWEEP_RECORDS_MAX)? {
            self.txn.delete(Table::Idempotency, key.into_bytes());
            count_down(&mut self.progress.idempotency_records, "idempotency records")?;
        }
        Ok(())
    }
}
