//! Caches each table's first key, so that scans skip the tombstones before it.
//!
//! A time index is a queue: rows are deleted at its beginning and added at its end. RocksDB keeps a tombstone for
//! each deleted row until compaction drops it, and a scan for the first row reads all of them. After a minute of full
//! load that is a hundred thousand for each scan, and more than half of all CPU time. So each scan records the first
//! row that it found, and the next one begins there.
//!
//! ```text
//!    table │ x x x x x x x x r r r r    x gone, r a row
//!                            ▲ bound: no row below
//! ```
//!
//! Invariant: if a [`Reading`] from [`LowerBounds::read`] still holds after a database snapshot was taken,
//! its bound hides no row of that snapshot. A write lowers the bounds to its own keys *before* it begins. It
//! also bumps the generation before and after, so that no earlier or concurrent scan raises a bound.

use holdfast_tables::Table;
use parking_lot::Mutex;

#[derive(Debug)]
struct VersionedBounds {
    /// A sequence counter, which is odd while a write is in progress.
    generation: u64,
    bounds: [Vec<u8>; Table::ALL.len()],
}

impl Default for VersionedBounds {
    fn default() -> Self {
        Self { generation: 0, bounds: Table::ALL.map(|_| Vec::new()) }
    }
}

#[derive(Debug, Default)]
pub struct LowerBounds(Mutex<VersionedBounds>);

/// A table's cached lower bound, and the write counter's value when it was read.
#[derive(Debug)]
pub struct Reading {
    table: Table,
    generation: u64,
    bound: Vec<u8>,
}

impl Reading {
    /// Returns the key below which the table has no rows.
    pub fn bound(&self) -> &[u8] {
        &self.bound
    }
}

/// A guard for a write in progress. If it is leaked, scans stop caching first keys: slow, but still correct.
#[derive(Debug)]
pub struct Writing<'a>(&'a LowerBounds);

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.0.0.lock().generation += 1;
    }
}

impl LowerBounds {
    /// Returns `table`'s lower bound. Take a RocksDB snapshot next, then check [`Self::still_holds`].
    pub fn read(&self, table: Table) -> Reading {
        let known = self.0.lock();
        Reading { table, generation: known.generation, bound: known.bounds[table as usize].clone() }
    }

    /// Returns true if no write has begun or ended since `reading` was taken.
    pub fn still_holds(&self, reading: &Reading) -> bool {
        self.0.lock().generation == reading.generation
    }

    /// Raises a table's lower bound to `first`, the lowest key in a database snapshot. Does nothing if a
    /// write was in progress at `reading` or has begun since.
    pub fn raise(&self, reading: &Reading, first: &[u8]) {
        let mut known = self.0.lock();
        let is_writing = reading.generation % 2 == 1;
        let bound = &known.bounds[reading.table as usize];
        if !is_writing && known.generation == reading.generation && first > bound.as_slice() {
            known.bounds[reading.table as usize] = first.to_vec();
        }
    }

    /// Begins a write, and lowers the bounds to `rows`, which must include each written table's lowest key.
    /// Writes must not overlap.
    pub fn write<'a>(&self, rows: impl IntoIterator<Item = (Table, &'a [u8])>) -> Writing<'_> {
        let mut known = self.0.lock();
        assert!(known.generation.is_multiple_of(2), "two writes to the state at once");
        known.generation += 1;
        for (table, key) in rows {
            let bound = &mut known.bounds[table as usize];
            if key < bound.as_slice() {
                *bound = key.to_vec();
            }
        }
        drop(known);
        Writing(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: Table = Table::Terminated;

    fn bound(bounds: &LowerBounds) -> Vec<u8> {
        bounds.read(T).bound().to_vec()
    }

    #[test]
    fn a_bound_rises_to_what_was_found_first_and_falls_to_what_is_written() {
        let bounds = LowerBounds::default();
        assert_eq!(bound(&bounds), b"");
        bounds.raise(&bounds.read(T), b"m");
        assert_eq!(bound(&bounds), b"m");
        bounds.raise(&bounds.read(T), b"c");
        assert_eq!(bound(&bounds), b"m", "an older look knows less");
        drop(bounds.write([(T, b"p".as_slice()), (Table::Keys, b"a")]));
        assert_eq!(bound(&bounds), b"m");
        drop(bounds.write([(T, b"p".as_slice()), (T, b"d")]));
        assert_eq!(bound(&bounds), b"d");
        assert_eq!(bounds.read(Table::Keys).bound(), b"");
    }

    #[test]
    fn nothing_is_concluded_from_a_look_before_or_during_a_write() {
        let bounds = LowerBounds::default();
        let before = bounds.read(T);
        assert!(bounds.still_holds(&before));
        let writing = bounds.write([(T, b"d".as_slice())]);
        assert!(!bounds.still_holds(&before));
        let during = bounds.read(T);
        assert!(bounds.still_holds(&during), "its bound is low enough with and without the write");
        bounds.raise(&before, b"m");
        bounds.raise(&during, b"m");
        drop(writing);
        bounds.raise(&before, b"m");
        bounds.raise(&during, b"m");
        assert!(!bounds.still_holds(&during));
        assert_eq!(bound(&bounds), b"");
        bounds.raise(&bounds.read(T), b"m");
        assert_eq!(bound(&bounds), b"m");
    }

    #[test]
    #[should_panic(expected = "two writes")]
    fn writes_do_not_overlap() {
        let bounds = LowerBounds::default();
        let _one = bounds.write([]);
        let _other = bounds.write([]);
    }
}
