//! The write buffer, which holds the commits that are not in the state's database yet.
//!
//! ```text
//!   commit ──▶ fresh ──(full, or a second old)──▶ flushing ──one batch──▶ RocksDB
//!                │                                    │                      │
//!                └──────────── reads look here first ─┴──── and here last ───┘
//! ```
//!
//! Most rows are written many times per second: every entry changes the progress and a drone's count, and an
//! action is written and deleted within milliseconds. The buffer coalesces these writes, so the database gets
//! only the last. A crash loses both layers, and the Raft log is then replayed; it is never purged past the
//! database's durable state.
//!
//! An action's key contains the index of the entry that created it. An action created within a layer thus
//! cannot exist below it, so it is deleted without a tombstone, and looked up without reading the database.
//!
//! Invariant: a layer covers a contiguous run of entries. It is flushed as one batch with its last log id, so
//! the database always holds the state as of some entry.

use super::hot_rows::HotRows;
use crate::raft::types::{LogId, StoredMembership};
use holdfast_tables::{Row, Table, Writes, row_keys};
use smallvec::SmallVec;
use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, Range};
use std::sync::Arc;

const ROW_EXTRA_BYTES: usize = 96;

/// A row key, stored inline if it is short, as most are.
type Key = SmallVec<u8, 32>;
/// A value's position in [`Layer::values`], or `None` for a deletion.
type ValueRange = Option<Range<usize>>;
/// A key with its value, or with `None` for a deletion.
type RowRef<'a> = (&'a [u8], Option<&'a [u8]>);

#[derive(Debug)]
enum Rows {
    /// Sorted rows, for tables that are scanned often.
    Ordered(BTreeMap<Key, ValueRange>),
    /// Hashed rows, for large tables with mostly point reads. A scan sorts its results.
    Hashed(HashMap<Key, ValueRange, foldhash::fast::RandomState>),
}

impl Rows {
    fn new(table: Table) -> Self {
        match table {
            Table::Backends | Table::SuppliedIds | Table::Idempotency => Self::Hashed(HashMap::default()),
            _ => Self::Ordered(BTreeMap::new()),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Ordered(rows) => rows.len(),
            Self::Hashed(rows) => rows.len(),
        }
    }

    fn get(&self, key: &[u8]) -> Option<&ValueRange> {
        match self {
            Self::Ordered(rows) => rows.get(key),
            Self::Hashed(rows) => rows.get(key),
        }
    }

    /// Returns the value range of `key`, inserting a deletion if the row is absent.
    fn entry(&mut self, key: &[u8]) -> &mut ValueRange {
        match self {
            Self::Ordered(rows) => rows.entry(Key::from(key)).or_default(),
            Self::Hashed(rows) => rows.entry(Key::from(key)).or_default(),
        }
    }

    fn remove(&mut self, key: &[u8]) {
        match self {
            Self::Ordered(rows) => rows.remove(key),
            Self::Hashed(rows) => rows.remove(key),
        };
    }

    /// Returns the lowest key that is not a deletion.
    fn first_written(&self) -> Option<&[u8]> {
        match self {
            Self::Ordered(rows) => {
                rows.iter().find(|(_, value)| value.is_some()).map(|(key, _)| key.as_slice())
            }
            Self::Hashed(rows) => {
                rows.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key.as_slice()).min()
            }
        }
    }

    fn range(&self, start: &[u8], end: Option<&[u8]>) -> Box<dyn Iterator<Item = (&Key, &ValueRange)> + '_> {
        match self {
            Self::Ordered(rows) => {
                let end = end.map_or(Bound::Unbounded, Bound::Excluded);
                Box::new(rows.range::<[u8], _>((Bound::Included(start), end)))
            }
            Self::Hashed(rows) => {
                let inside = |key: &[u8]| key >= start && end.is_none_or(|end| key < end);
                let mut found: Vec<_> = rows.iter().filter(|(key, _)| inside(key)).collect();
                found.sort_unstable_by_key(|(key, _)| *key);
                Box::new(found.into_iter())
            }
        }
    }
}

/// One layer of buffered writes, which shadows the layer or the database below it.
#[derive(Debug)]
pub struct Layer {
    tables: [Rows; Table::ALL.len()],
    /// All values, including overwritten ones, in one buffer. Values allocated one by one would not be freed
    /// until the flush a second later, so each new allocation would get memory that is not in the CPU cache.
    values: Vec<u8>,
    /// The memory used by keys and per-row overhead.
    key_bytes: usize,
    /// The index of the last entry before this layer. `None` for the first layer after opening.
    below: Option<u64>,
    pub applied: Option<LogId>,
    pub membership: Option<StoredMembership>,
}

impl Default for Layer {
    fn default() -> Self {
        let tables = Table::ALL.map(Rows::new);
        Self { tables, values: Vec::new(), key_bytes: 0, below: None, applied: None, membership: None }
    }
}

impl Layer {
    fn next(&self) -> Self {
        let values = Vec::with_capacity(self.values.len() + self.values.len() / 4);
        Self { values, below: self.applied.map(|applied| applied.index), ..Self::default() }
    }

    /// Returns true if `key` is a row of the table `actions` that no older layer or the database can hold.
    fn is_new(&self, table: Table, key: &[u8]) -> bool {
        let made = || key.get(..row_keys::ACTION_BYTES).and_then(row_keys::split_action);
        table == Table::Actions && self.below.zip(made()).is_some_and(|(below, (index, _))| index > below)
    }

    /// Adds the writes of later entries, up to `applied`.
    pub fn absorb(&mut self, writes: Writes, applied: LogId, membership: Option<StoredMembership>) {
        assert!(self.applied < Some(applied), "entries are committed in order");
        for ((table, key), value) in writes {
            self.write(table, &key, value.as_deref());
        }
        self.applied = Some(applied);
        if membership.is_some() {
            self.membership = membership;
        }
    }

    fn write(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let leaves_nothing = value.is_none() && self.is_new(table, key);
        let rows = &mut self.tables[table as usize];
        let row_bytes = key.len() + ROW_EXTRA_BYTES;
        let before = rows.len();
        if leaves_nothing {
            rows.remove(key);
            self.key_bytes -= (before - rows.len()) * row_bytes;
            return;
        }
        let range = rows.entry(key);
        *range = value.map(|value| match range {
            Some(old) if value.len() <= old.len() => {
                let new = old.start..old.start + value.len();
                self.values[new.clone()].copy_from_slice(value);
                new
            }
            _ => {
                self.values.extend_from_slice(value);
                self.values.len() - value.len()..self.values.len()
            }
        });
        self.key_bytes += (rows.len() - before) * row_bytes;
    }

    pub fn bytes(&self) -> usize {
        self.key_bytes + self.values.len()
    }

    fn is_empty(&self) -> bool {
        self.applied.is_none()
    }

    pub fn rows(&self) -> impl Iterator<Item = (Table, RowRef<'_>)> {
        Table::ALL.into_iter().flat_map(|table| self.range(table, &[], None).map(move |row| (table, row)))
    }

    /// Returns the lowest key of `table` that this layer writes a value to, if any.
    pub fn first(&self, table: Table) -> Option<(Table, &[u8])> {
        self.tables[table as usize].first_written().map(|key| (table, key))
    }

    fn value(&self, range: &ValueRange) -> Option<&[u8]> {
        range.clone().map(|range| &self.values[range])
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Option<&[u8]>> {
        self.tables[table as usize].get(key).map(|range| self.value(range))
    }

    fn range<'a>(
        &'a self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = RowRef<'a>> + use<'a> {
        self.tables[table as usize].range(start, end).map(|(key, range)| (key.as_slice(), self.value(range)))
    }
}

#[derive(Debug, Default)]
pub struct Layers {
    pub fresh: Layer,
    pub flushing: Option<Arc<Layer>>,
    /// The row cache. It shares the layers' lock, so that it is cleared exactly when a flush makes it stale.
    pub hot_rows: HotRows,
}

impl Layers {
    /// Moves the fresh layer to `flushing`, and returns it. Returns `None` if it is empty.
    pub fn set_aside(&mut self) -> Option<Arc<Layer>> {
        if self.fresh.is_empty() {
            return None;
        }
        let next = self.fresh.next();
        Some(self.flushing.insert(Arc::new(std::mem::replace(&mut self.fresh, next))).clone())
    }

    /// Drops the flushed layer, and invalidates the row cache.
    pub fn flushed(&mut self) {
        self.flushing = None;
        self.hot_rows.clear();
    }

    /// Looks up a row. Returns `Some(None)` if it is deleted, and `None` if the database must be read.
    pub fn get(&self, table: Table, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let below = || self.flushing.as_ref().and_then(|layer| layer.get(table, key));
        let known = self.fresh.get(table, key).or_else(below).map(|value| value.map(<[u8]>::to_vec));
        known.or_else(|| self.lowest().is_new(table, key).then_some(None))
    }

    fn lowest(&self) -> &Layer {
        self.flushing.as_deref().unwrap_or(&self.fresh)
    }

    /// Returns true if the layers hold all rows of `start..end`, so that the database need not be read.
    pub fn covers_range(&self, table: Table, start: &[u8], end: Option<&[u8]>) -> bool {
        let drone = || start.get(..size_of::<i32>()).and_then(row_keys::split_drone);
        self.lowest().is_new(table, start)
            && drone().zip(end).is_some_and(|(drone, end)| *end <= *row_keys::after_drone(drone))
    }

    /// Returns the last applied entry and the membership, where the layers have them.
    pub fn applied(&self) -> (Option<LogId>, Option<&StoredMembership>) {
        let below = self.flushing.as_ref();
        let applied = self.fresh.applied.or_else(|| below.and_then(|layer| layer.applied));
        let membership = self.fresh.membership.as_ref();
        (applied, membership.or_else(|| below.and_then(|layer| layer.membership.as_ref())))
    }

    /// Returns the buffered writes in `start..end` in order, including deletions. Stops after `live_max` live
    /// rows, since later ones cannot be among the first `live_max` of a scan.
    pub fn range(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        live_max: usize,
    ) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut upper = self.fresh.range(table, start, end).peekable();
        let mut lower =
            self.flushing.as_ref().into_iter().flat_map(|layer| layer.range(table, start, end)).peekable();
        let mut rows = Vec::new();
        let mut live = 0;
        while live < live_max {
            let row = match (upper.peek(), lower.peek()) {
                (None, None) => break,
                (Some((above, _)), Some((below, _))) if above == below => {
                    lower.next();
                    upper.next()
                }
                (Some((above, _)), Some((below, _))) if above > below => lower.next(),
                (Some(_), _) => upper.next(),
                (None, Some(_)) => lower.next(),
            };
            if let Some((key, value)) = row {
                live += usize::from(value.is_some());
                rows.push((key.to_vec(), value.map(<[u8]>::to_vec)));
            }
        }
        rows
    }
}

/// Merges the writes `above` (from [`Layers::range`]) over the rows that `below` reads, up to `limit` rows.
pub fn merge_over<E>(
    above: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    limit: usize,
    below: impl FnOnce(usize) -> Result<Vec<Row>, E>,
) -> Result<Vec<Row>, E> {
    // Each deletion can hide one row below, so read that many more.
    let hidden = above.iter().filter(|(_, value)| value.is_none()).count();
    let mut lower = below(limit.saturating_add(hidden))?.into_iter().peekable();
    let mut upper = above.into_iter().peekable();
    let mut rows = Vec::new();
    while rows.len() < limit {
        match (upper.peek(), lower.peek()) {
            (None, None) => break,
            (Some((above, _)), Some((below, _))) if above > below => rows.extend(lower.next()),
            (None, Some(_)) => rows.extend(lower.next()),
            (Some((above, _)), below) => {
                if below.is_some_and(|(below, _)| below == above) {
                    lower.next();
                }
                if let Some((key, Some(value))) = upper.next() {
                    rows.push((key, value));
                }
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireLogId;
    use proptest::prelude::*;

    type Write = (u8, Option<u8>);

    fn layer(index: u64, table: Table, writes: &[Write]) -> Layer {
        let mut layer = Layer::default();
        let writes: Writes =
            writes.iter().map(|(key, value)| ((table, vec![*key]), value.map(|v| vec![v]))).collect();
        layer.absorb(writes, WireLogId { term: 1, index }.into(), None);
        layer
    }

    fn writes() -> impl Strategy<Value = Vec<Write>> {
        prop::collection::vec((0..12u8, prop::option::of(any::<u8>())), 0..12)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn layers_over_a_database_read_like_one_map(
            base in writes(),
            flushing in prop::option::of(writes()),
            fresh in writes(),
            start in 0..13u8,
            end in prop::option::of(0..13u8),
            limit in 0..14usize,
            table in prop::sample::select(vec![Table::Backends, Table::Actions]),
        ) {
            let mut whole = BTreeMap::new();
            let mut database = BTreeMap::new();
            for (key, value) in &base {
                database.insert(vec![*key], vec![value.unwrap_or(0)]);
            }
            whole.clone_from(&database);
            for (key, value) in flushing.iter().flatten().chain(&fresh) {
                match value {
                    Some(value) => whole.insert(vec![*key], vec![*value]),
                    None => whole.remove(&vec![*key]),
                };
            }
            let layers = Layers {
                flushing: flushing.map(|writes| Arc::new(layer(1, table, &writes))),
                fresh: layer(2, table, &fresh),
                hot_rows: HotRows::default(),
            };
            let end = end.filter(|end| *end > start).map(|end| vec![end]);
            let in_range = |key: &[u8]| key >= &[start][..] && end.as_ref().is_none_or(|end| key < &end[..]);
            let first = |rows: &BTreeMap<Vec<u8>, Vec<u8>>, limit| -> Vec<Row> {
                rows.iter()
                    .filter(|(key, _)| in_range(key))
                    .take(limit)
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect()
            };
            let above = layers.range(table, &[start], end.as_deref(), limit);
            let rows = merge_over::<()>(above, limit, |limit| Ok(first(&database, limit))).unwrap();
            prop_assert_eq!(rows, first(&whole, limit));
            for key in 0..12u8 {
                let read = layers.get(table, &[key]).unwrap_or_else(|| database.get(&vec![key]).cloned());
                prop_assert_eq!(read.as_ref(), whole.get(&vec![key]));
            }
        }
    }

    #[test]
    fn a_layer_knows_its_size_and_its_end() {
        let mut layer = layer(1, Table::Keys, &[(1, Some(1)), (2, None)]);
        let rows = 2 * (1 + ROW_EXTRA_BYTES) + 1;
        assert_eq!(layer.bytes(), rows);
        let write = |value: &[u8]| Writes::from([((Table::Keys, vec![1]), Some(value.to_vec()))]);
        layer.absorb(write(b"a"), WireLogId { term: 1, index: 2 }.into(), None);
        assert_eq!(layer.bytes(), rows, "a value takes the place of one that is as long");
        layer.absorb(write(b"abc"), WireLogId { term: 1, index: 3 }.into(), None);
        assert_eq!(layer.bytes(), rows + 3);
        assert_eq!(layer.applied.map(|at| at.index), Some(3));
    }
}
