//! Reads the saves that the replicas of the built-in store are required to have.

use super::reads::FileReads;
use super::records::{ReplicasRecord, RequiredSave};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, key_of, row_keys};
use holdfast_types::KeyConfig;
use holdfast_types::files::CLUSTER_STORE;

#[ext(CopyReads)]
pub impl<R: ReadState> View<R> {
    fn copies(&self) -> Result<ReplicasRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::COPIES)?.unwrap_or_default())
    }

    /// Returns true if all keys have moved out of the built-in store, so that controllers need no replica.
    fn has_left_built_in_store(&self) -> Result<bool, StateError> {
        let Some(own) = self.owned_files_store(CLUSTER_STORE)?.filter(|store| store.keys == 0) else {
            return Ok(false);
        };
        // A key count of 0 is not proof: after a restore from a backup, the store may hold keys that the
        // backup lacks and `keys` does not count. So also check that the most recently saved key has moved
        // out.
        for (_, key) in self.saved_after(self.copies()?.last_save_index.saturating_sub(1), 1)? {
            if self.required_save(&key)?.is_some_and(|last| !last.has_moved) {
                return Ok(false);
            }
        }
        Ok(self.files_stores()?.iter().any(|(_, it)| it.cluster_id == own.cluster_id && it.epoch > own.epoch))
    }

    fn required_save(&self, key: &KeyConfig) -> Result<Option<RequiredSave>, StateError> {
        self.read(Table::RequiredSaves, &row_keys::key(key.as_name()))
    }

    /// Returns the required saves of up to `limit` keys after `after`, sorted by namespace and name.
    fn required_saves(
        &self,
        after: Option<&KeyConfig>,
        limit: usize,
    ) -> Result<Vec<(KeyConfig, RequiredSave)>, StateError> {
        let start = after.map(|key| row_keys::after(row_keys::key(key.as_name()))).unwrap_or_default();
        self.records(Table::RequiredSaves, &start, None, limit, key_of)
    }

    /// Returns up to `limit` keys whose required save last changed after log index `index`, each with the
    /// index of its change, earliest first. A key that changes again moves to the end.
    fn saved_after(&self, index: u64, limit: usize) -> Result<Vec<(u64, KeyConfig)>, StateError> {
        let rows = self.0.scan(Table::RequiredSaveLog, &row_keys::after_time(index), None, limit)?;
        let split = |entry: &[u8]| {
            let (index, row) =
                row_keys::split_timed(entry).ok_or_else(|| damaged("an entry of required_save_log"))?;
            Ok((index, key_of(row)?))
        };
        rows.iter().map(|(entry, _)| split(entry)).collect()
    }
}
