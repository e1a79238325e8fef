//! Expired keys are freed and old records deleted, in bounded batches. Nothing depends on it but memory and those who wait: an
//! expired key can be acquired without a sweep.

use super::commands::SweepKey;
use crate::entry::Applier;
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn sweep_key(&mut self, seen: &SweepKey) -> Result<(), StateError> {
        let namespace = &seen.namespace;
        let name = &seen.name;
        let entry = row_keys::timed(seen.indexed_at_ms, &row_keys::pair(namespace, name));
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
}
