//! Reads keys' variables and host names, and lists all keys that have any stored state.

use super::records::KeySettings;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, key_of, row_keys};
use holdfast_types::{KeyConfig, KeyName};
use std::collections::BTreeSet;

/// A key exists if any of these tables has a row for it.
const TABLES_OF_KEYS: [Table; 6] =
    [Table::Keys, Table::Files, Table::Alarms, Table::UnsavedAlarms, Table::KeyRules, Table::KeySettings];

#[ext(SettingsReads)]
pub impl<R: ReadState> View<R> {
    fn key_settings(&self, key: KeyName) -> Result<KeySettings, StateError> {
        Ok(self.read(Table::KeySettings, &row_keys::key(key))?.unwrap_or_default())
    }

    fn settings_bytes(&self, row: &[u8]) -> Result<u64, StateError> {
        self.count(Table::SettingsBytes, row, "the size of keys' settings")
    }

    /// Returns up to `limit` known keys whose [`holdfast_tables::row_keys::key`] is in `start..end`.
    /// Includes free keys, and keys whose files were deleted.
    fn known_keys(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let mut found = BTreeSet::new();
        for table in TABLES_OF_KEYS {
            found.extend(self.0.scan(table, start, end, limit)?.into_iter().map(|(row, _)| row));
        }
        found.iter().take(limit).map(key_of).collect()
    }
}
