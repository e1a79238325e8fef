//! Rows that the state thread has read or written, so that it need not ask the database for them again.
//!
//! A renewal reads two rows, and a million keys are renewed in half a minute. A read from the database costs several
//! times as much as the rest of a renewal. Only the state thread writes the state, and it updates this cache with
//! every batch that it commits, so the cache is never stale. A snapshot that replaces the state empties it.
//!
//! It has the rows of keys, and the heads of the rows of backends.

use crate::state::handle::StateHandle;
use holdfast_core::kv::{PREFETCH_ROWS, ReadState, Row, StateError, Table, Writes};
use holdfast_core::view::backend_head_bytes;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use smallvec::SmallVec;
use std::cell::RefCell;
use std::hash::BuildHasher;

/// Memory that a row takes beside its bytes, about.
const ROW_EXTRA_BYTES: usize = 72;
/// What a row takes, about; only the number of evicted rows that are remembered depends on it.
const ROW_BYTES_USUAL: u64 = 150;
/// Evicted keys that are remembered, as a share of what fits: a row that is used again soon is then kept longer.
const GHOSTS: f64 = 0.1;

/// `{table: u8}{length of the key: u32}{key}{value}`: one allocation, and so one miss of the processor's cache.
#[derive(Debug)]
struct CachedRow(Box<[u8]>);

impl CachedRow {
    fn header(table: Table, key: &[u8]) -> [u8; 5] {
        let [a, b, c, d] = u32::try_from(key.len()).unwrap_or(u32::MAX).to_le_bytes();
        [table as u8, a, b, c, d]
    }

    fn new(table: Table, key: &[u8], value: &[u8]) -> Self {
        Self([&Self::header(table, key), key, value].concat().into())
    }

    /// The value, if this is that row.
    fn value(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        self.0.strip_prefix(&Self::header(table, key))?.strip_prefix(key)
    }

    fn set(&mut self, table: Table, key: &[u8], value: &[u8]) {
        if self.value(table, key).is_some_and(|old| old.len() == value.len()) {
            let start = self.0.len() - value.len();
            self.0[start..].copy_from_slice(value);
        } else {
            *self = Self::new(table, key, value);
        }
    }
}

#[derive(Debug, Clone)]
struct Bytes;

impl Weighter<u64, CachedRow> for Bytes {
    fn weight(&self, _: &u64, row: &CachedRow) -> u64 {
        (row.0.len() + ROW_EXTRA_BYTES) as u64
    }
}

pub struct RowCache {
    /// By the hash of table and key. Rows with the same hash replace each other.
    rows: RefCell<Cache<u64, CachedRow, Bytes>>,
    hasher: DefaultHashBuilder,
}

impl RowCache {
    /// An empty cache for so many bytes. If more rows are in use, the least used ones are read from the database each time:
    /// mostly ended backends, which are kept for an hour and hardly ever read.
    pub fn holding(bytes: u64) -> Self {
        let items = usize::try_from(bytes / ROW_BYTES_USUAL).unwrap_or(usize::MAX);
        let options = OptionsBuilder::new()
            .weight_capacity(bytes)
            .estimated_items_capacity(items)
            .ghost_allocation(GHOSTS)
            .build();
        let rows = match options {
            Ok(options) => Cache::with_options(
                options,
                Bytes,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
            // Both numbers are given above; the same but for the ghosts.
            Err(_) => Cache::with_weighter(items, bytes, Bytes),
        };
        Self { rows: RefCell::new(rows), hasher: DefaultHashBuilder::default() }
    }

    /// Whether rows of the table are kept: those that a renewal reads.
    fn keeps(table: Table) -> bool {
        matches!(table, Table::Keys | Table::Backends)
    }

    fn hash(&self, table: Table, key: &[u8]) -> u64 {
        self.hasher.hash_one((table, key))
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Vec<u8>> {
        self.rows.borrow().get(&self.hash(table, key))?.value(table, key).map(<[u8]>::to_vec)
    }

    /// Brings rows into the processor's cache. The loop is so short that it waits for several of them at once.
    fn prefetch(&self, table: Table, keys: &mut dyn Iterator<Item = &[u8]>) {
        let hashes: SmallVec<[u64; PREFETCH_ROWS]> = keys.map(|key| self.hash(table, key)).collect();
        let rows = self.rows.borrow();
        let mut found = SmallVec::<[&CachedRow; PREFETCH_ROWS]>::new();
        for hash in &hashes {
            if let Some(row) = rows.peek(hash) {
                found.push(row);
            }
        }
        for row in found {
            std::hint::black_box((row.0.first().copied(), row.0.last().copied()));
        }
    }

    fn put(&self, table: Table, key: &[u8], value: &[u8]) {
        let value = if table == Table::Backends { backend_head_bytes(value) } else { value };
        let (mut rows, hash) = (self.rows.borrow_mut(), self.hash(table, key));
        if let Some(mut held) = rows.get_mut(&hash) {
            held.set(table, key, value);
            return;
        }
        rows.insert(hash, CachedRow::new(table, key, value));
    }

    /// Enters what is being committed.
    pub fn absorb(&self, writes: &Writes) {
        for ((table, key), value) in writes {
            match value {
                _ if !Self::keeps(*table) => {}
                Some(value) => self.put(*table, key, value),
                None => drop(self.rows.borrow_mut().remove(&self.hash(*table, key))),
            }
        }
    }
}

/// The state as the state thread reads it.
pub struct CachedState<'a> {
    pub state: &'a StateHandle,
    pub cache: &'a RowCache,
}

impl CachedState<'_> {
    fn through_cache(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        if let Some(value) = self.cache.get(table, key) {
            return Ok(Some(value));
        }
        let value = self.state.get(table, key)?;
        if let Some(value) = &value {
            self.cache.put(table, key, value);
        }
        Ok(value)
    }
}

impl ReadState for CachedState<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        if table == Table::Keys { self.through_cache(table, key) } else { self.state.get(table, key) }
    }

    fn backend_head(&self, id: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.through_cache(Table::Backends, id)
    }

    fn prefetch(&self, table: Table, keys: &mut dyn Iterator<Item = &[u8]>) {
        self.cache.prefetch(table, keys);
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.state.scan(table, start, end, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireLogId;
    use crate::state::memory::StateMemory;
    use holdfast_core::codec::encode;
    use holdfast_core::records::{BackendDrone, BackendRecord, Presence};

    #[test]
    fn the_cache_says_what_the_state_says_after_every_commit() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        let cache = RowCache::holding(1 << 20);
        let cached = CachedState { state: &state, cache: &cache };
        let mut random = 1u32;
        for index in 1..400u64 {
            let mut writes = Writes::new();
            for table in [Table::Keys, Table::Backends, Table::Actions] {
                random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                let key = vec![(random >> 16) as u8 % 16];
                let value = (random >> 28 > 4).then(|| vec![7; (random >> 20) as usize % 50]);
                writes.insert((table, key), value);
            }
            cache.absorb(&writes);
            state.commit(writes, WireLogId { term: 1, index }.into(), None).unwrap();
            if index % 50 == 0 {
                state.make_durable().unwrap();
            }
            if index % 70 == 0 {
                cache.rows.borrow_mut().clear();
            }
            for key in 0..16u8 {
                // These rows do not decode, so they are kept whole.
                assert_eq!(cached.backend_head(&[key]).unwrap(), state.get(Table::Backends, &[key]).unwrap());
            }
            for table in [Table::Keys, Table::Backends, Table::Actions] {
                for key in 0..16u8 {
                    assert_eq!(cached.get(table, &[key]).unwrap(), state.get(table, &[key]).unwrap());
                }
            }
        }
        let rows = cache.rows.borrow();
        let bytes: u64 = rows.iter().map(|(key, value)| Bytes.weight(key, value)).sum();
        assert_eq!(rows.weight(), bytes);
    }

    #[test]
    fn only_the_head_of_a_backend_is_kept_and_it_follows_every_change() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        let cache = RowCache::holding(1 << 20);
        let cached = CachedState { state: &state, cache: &cache };
        let row = |presence| {
            let drone = BackendDrone { presence, name: "d".repeat(100), ..BackendDrone::default() };
            Some(encode(&BackendRecord { drone, ..BackendRecord::default() }))
        };
        let mut heads = Vec::new();
        for (index, row) in (1..).zip([row(Presence::Expected), row(Presence::Leaving), None]) {
            let writes = Writes::from([((Table::Backends, b"b".to_vec()), row.clone())]);
            cache.absorb(&writes);
            state.commit(writes, WireLogId { term: 1, index }.into(), None).unwrap();
            assert_eq!(cached.get(Table::Backends, b"b").unwrap(), row);
            heads.push(cached.backend_head(b"b").unwrap());
        }
        // The version, four empty names, the drone and the presence.
        assert_eq!(heads, [Some(vec![1, 0, 0, 0, 0, 0, 0]), Some(vec![1, 0, 0, 0, 0, 0, 2]), None]);
    }

    /// A cache that is full of rows that no one reads any more, like a controller's after minutes of full load.
    #[test]
    fn a_full_cache_keeps_rows_in_use_and_new_rows() {
        const ROWS: u32 = 1_000;
        let row_bytes = (5 + 4 + 100 + ROW_EXTRA_BYTES) as u64;
        let cache = RowCache::holding(u64::from(ROWS) * row_bytes);
        let kept = |number: u32| cache.get(Table::Backends, &number.to_be_bytes()).is_some();
        let in_use = 0..ROWS / 4;
        for number in 0..20 * ROWS {
            cache.put(Table::Backends, &number.to_be_bytes(), &[7; 100]);
            if number >= ROWS && number.is_multiple_of(ROWS) {
                // Keys that are renewed, round by round.
                assert!(in_use.clone().all(kept), "a row in use was evicted");
            }
            assert!(cache.rows.borrow().weight() <= u64::from(ROWS) * row_bytes);
        }
        // A backend is written several times within a moment: loading, starting, waiting, ready.
        let missing = (20 * ROWS - 20..20 * ROWS).filter(|number| !kept(*number)).count();
        assert_eq!(missing, 0, "of the last 20");
    }

    #[test]
    fn a_row_is_not_taken_for_another_with_the_same_hash() {
        let cache = RowCache::holding(1 << 20);
        for (table, key) in [(Table::Keys, &b"a"[..]), (Table::Keys, b"abc"), (Table::Backends, b"ab")] {
            cache.rows.borrow_mut().insert(cache.hash(Table::Keys, b"ab"), CachedRow::new(table, key, b"bc"));
            assert_eq!(cache.get(Table::Keys, b"ab"), None);
            cache.put(Table::Keys, b"ab", b"xy");
            assert_eq!(cache.get(Table::Keys, b"ab"), Some(b"xy".to_vec()));
        }
    }
}
