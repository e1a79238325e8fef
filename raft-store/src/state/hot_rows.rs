//! A cache of rows that nearly every request reads, such as the format level and access tokens.
//!
//! The cache is below the [write buffer](super::write_buffer), which shadows stale rows. Every flush clears
//! it, so a hot row costs one RocksDB read per second, and no eviction is needed.
//!
//! Empty tables are cached too, because each acquisition reads tables that many clusters never use.

use holdfast_tables::Table;
use std::collections::HashMap;

/// The tables that are cached, because requests for many different keys read the same rows in them.
const TABLES: [Table; 7] = [
    Table::Meta,
    Table::AccessTokens,
    Table::Templates,
    Table::Trials,
    Table::Drones,
    Table::Rounds,
    Table::FilesStores,
];
const BYTES_MAX: usize = 4 << 20;
/// The approximate memory overhead of a cached row.
const ROW_EXTRA_BYTES: usize = 96;

/// A version of the database. A row that was read from an earlier version must not be cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Generation(u64);

/// One table's cached rows. A value of `None` caches that the row does not exist.
type Rows = HashMap<Vec<u8>, Option<Vec<u8>>, foldhash::fast::RandomState>;

#[derive(Debug, Default)]
pub struct HotRows {
    tables: [Rows; TABLES.len()],
    /// Whether each probed table is empty in the database.
    is_empty: HashMap<Table, bool, foldhash::fast::RandomState>,
    bytes: usize,
    generation: Generation,
}

fn position(table: Table) -> Option<usize> {
    TABLES.iter().position(|hot| *hot == table)
}

impl HotRows {
    /// Looks up a row. Returns `None` on a cache miss, and `Some(None)` if the row is known to be absent.
    pub fn get(&self, table: Table, key: &[u8]) -> Option<Option<Vec<u8>>> {
        if self.is_empty.get(&table) == Some(&true) {
            return Some(None);
        }
        self.tables[position(table)?].get(key).cloned()
    }

    /// Returns `None` if the cache knows whether `table` is empty. Otherwise returns the database's current
    /// version, to pass to [`Self::keep_probe`] once the caller has checked for rows.
    pub fn wants_probe(&self, table: Table) -> Option<Generation> {
        (!self.is_empty.contains_key(&table)).then_some(self.generation)
    }

    pub fn keep_probe(&mut self, read_in: Generation, table: Table, is_empty: bool) {
        if read_in == self.generation {
            self.is_empty.insert(table, is_empty);
        }
    }

    /// Returns the generation to pass to [`Self::keep`], if `table` can be cached. Call it before the read.
    pub fn wants(&self, table: Table) -> Option<Generation> {
        (position(table).is_some() && self.bytes < BYTES_MAX).then_some(self.generation)
    }

    pub fn keep(&mut self, read_in: Generation, table: Table, key: &[u8], value: Option<&[u8]>) {
        let Some(at) = position(table).filter(|_| read_in == self.generation) else { return };
        self.bytes += ROW_EXTRA_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        self.tables[at].insert(key.to_vec(), value.map(<[u8]>::to_vec));
    }

    /// Invalidates the cache. Call it after every write to the database.
    pub fn clear(&mut self) {
        *self = Self { generation: Generation(self.generation.0 + 1), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_was_read_before_the_database_changed_is_not_kept() {
        let mut rows = HotRows::default();
        let before = rows.wants(Table::Templates).unwrap();
        rows.keep(before, Table::Templates, b"missing", None);
        assert_eq!(rows.get(Table::Templates, b"missing"), Some(None));
        rows.clear();
        rows.keep(before, Table::Templates, b"slow", Some(b"old"));
        rows.keep_probe(before, Table::Templates, true);
        assert_eq!([&b"missing"[..], b"slow"].map(|key| rows.get(Table::Templates, key)), [None, None]);
    }

    #[test]
    fn guessed_tokens_take_bounded_memory() {
        let mut rows = HotRows::default();
        let mut guesses = 0_usize;
        while let Some(now) = rows.wants(Table::AccessTokens) {
            rows.keep(now, Table::AccessTokens, &guesses.to_be_bytes(), None);
            guesses += 1;
            assert!(guesses <= BYTES_MAX / ROW_EXTRA_BYTES);
        }
        assert_eq!(HotRows::default().wants(Table::Keys), None);
    }
}
