//! The applied state in RocksDB: one column family per [`Table`], swapped as a whole when a snapshot is
//! installed. Recent commits are buffered in memory ([`crate::state::write_buffer`]).
//!
//! The directories are described in [`crate::state::directory`].

use super::activity::Activity;
use super::database::{
    KEY_APPLIED, KEY_MEMBERSHIP, OpenDb, cf, decode_applied, decode_membership, read_error,
};
use super::directory::{POINTER, tidy};
use super::read_only::read_meta;
use super::write_buffer::merge_over;
use crate::raft::types::{LogId, SnapshotMeta, StoredMembership};
use crate::rocksdb::health::{background_errors, check_tables, scrub_table, with_damaged_table};
use crate::state::format_file;
use crate::state::memory::StateMemory;
use crate::system::files::{
    copy_or_link_dir, io_error, remove_dir_if_there, sync_dir, sync_parent, write_durably,
};
use crate::system::io_timing::IoTimer;
use crate::system::raft_thread::may_wait_for_disk;
use holdfast_tables::codec::check_level;
use holdfast_tables::{ReadState, Row, StateError, Table, Writes, format_level, row_keys};
use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{ColumnFamily, DB, Direction, IteratorMode, ReadOptions};
use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The size of the write buffer at which the flusher is woken.
const FLUSH_BYTES: usize = 8 << 20;
/// The size of the write buffer at which a commit blocks on a flush, as backpressure.
const FLUSH_BYTES_MAX: usize = 32 << 20;
/// The longest time that commits stay only in memory. After a crash, their entries are applied again.
const FLUSH_EVERY: Duration = Duration::from_secs(1);
/// Longer scans bypass the block cache, so that a pass over a whole table does not evict hot blocks.
const CACHED_SCAN_ROWS_MAX: usize = 2048;
/// Most tombstones that are skipped when probing whether a table is empty.
const PROBED_TOMBSTONES_MAX: u64 = 16;

/// Cheap, cloneable read access to the applied state.
#[derive(Clone)]
pub struct StateHandle {
    shared: Arc<StateInner>,
}

struct StateInner {
    current: RwLock<Arc<OpenDb>>,
    root: PathBuf,
    memory: StateMemory,
    /// Held while the state is checkpointed or replaced, so that a checkpoint keeps the files it is linking.
    copying: Mutex<()>,
    /// Wakes the flusher; dropping it ends the flusher.
    wake: Mutex<Option<SyncSender<()>>>,
    flusher: Mutex<Option<std::thread::JoinHandle<()>>>,
    timer: Arc<IoTimer>,
    activity: Activity,
}

impl StateInner {
    fn current(&self) -> Arc<OpenDb> {
        self.current.read().clone()
    }
}

impl Drop for StateInner {
    /// Waits for the flusher, so that the database is closed before the directory is opened again.
    fn drop(&mut self) {
        self.wake.get_mut().take();
        let flusher = self.flusher.get_mut().take();
        if let Some(flusher) = flusher
            && flusher.thread().id() != std::thread::current().id()
        {
            let _ = flusher.join();
        }
    }
}

/// Flushes the write buffer when woken, and at least every [`FLUSH_EVERY`].
fn run_flusher(shared: &Weak<StateInner>, woken: &std::sync::mpsc::Receiver<()>) {
    while !matches!(woken.recv_timeout(FLUSH_EVERY), Err(RecvTimeoutError::Disconnected)) {
        let Some(shared) = shared.upgrade() else { return };
        if let Err(error) = shared.current().flush() {
            // The next commit returns this error and stops the replica, unless a snapshot replaces the state.
            tracing::error!(%error, "writing the state failed");
        }
    }
}

/// Returns the format level of `db`, or `None` before the cluster is formed. Fails if it is unsupported.
fn level_of(db: &OpenDb) -> io::Result<Option<u32>> {
    let row = db
        .db
        .get_cf(cf(&db.db, Table::Meta).map_err(io_error)?, row_keys::FORMAT)
        .map_err(|e| with_damaged_table(&db.db, e))?;
    let Some(row) = row else { return Ok(None) };
    let level = format_level(Some(&row)).map_err(io_error)?;
    check_level(level, || format!("the state is of format level {level}")).map_err(io_error)?;
    Ok(Some(level))
}

impl StateHandle {
    pub fn open(root: &Path, memory: StateMemory) -> io::Result<Self> {
        std::fs::create_dir_all(root)?;
        sync_parent(root)?;
        let number = match tidy(root)? {
            Some(number) => number,
            None => {
                write_durably(&root.join(POINTER), b"1\n")?;
                1
            }
        };
        let (wake, woken) = sync_channel(1);
        let timer = Arc::new(IoTimer::default());
        let db = OpenDb::open(root, number, memory, timer.clone())?;
        level_of(&db)?;
        let shared = Arc::new(StateInner {
            current: RwLock::new(Arc::new(db)),
            root: root.to_owned(),
            memory,
            copying: Mutex::default(),
            wake: Mutex::new(Some(wake)),
            flusher: Mutex::default(),
            timer,
            activity: Activity::default(),
        });
        sync_dir(root)?;
        let weak = Arc::downgrade(&shared);
        let flusher = std::thread::Builder::new()
            .name("state-flusher".into())
            .spawn(move || run_flusher(&weak, &woken))?;
        *shared.flusher.lock() = Some(flusher);
        Ok(Self { shared })
    }

    /// Records `level` in the data directory's `format` file. Call it before the state reaches that level.
    fn note_level(&self, level: u32) -> io::Result<()> {
        format_file::note(self.shared.root.parent().unwrap_or(&self.shared.root), level)
    }

    pub(super) fn current(&self) -> Arc<OpenDb> {
        self.shared.current()
    }

    #[track_caller]
    pub fn applied(&self) -> Result<(Option<LogId>, StoredMembership), StateError> {
        may_wait_for_disk();
        let current = self.current();
        let layers = current.layers();
        let (applied, membership) = layers.applied();
        let meta = cf(&current.db, Table::Meta)?;
        let get =
            |key| current.db.get_cf(meta, key).map_err(|e| read_error(with_damaged_table(&current.db, e)));
        let applied = match applied {
            Some(applied) => Some(applied),
            None => decode_applied(get(KEY_APPLIED)?)?,
        };
        let membership = match (membership, get(KEY_MEMBERSHIP)?) {
            (Some(membership), _) => membership.clone(),
            (None, row) => decode_membership(row)?,
        };
        Ok((applied, membership))
    }

    /// Commits the writes of the entries up to `applied` to the write buffer. Fails if a flush has failed.
    pub fn commit(
        &self,
        writes: Writes,
        applied: LogId,
        membership: Option<StoredMembership>,
    ) -> io::Result<()> {
        may_wait_for_disk();
        if let Some(level) = writes.get(&(Table::Meta, row_keys::FORMAT.to_vec())) {
            self.note_level(format_level(level.as_deref()).map_err(io_error)?)?;
        }
        let current = self.current();
        let bytes = {
            let mut layers = current.layers_mut();
            layers.fresh.absorb(writes, applied, membership);
            layers.fresh.bytes()
        };
        if bytes >= FLUSH_BYTES_MAX {
            return current.flush();
        }
        if let Some(state) = current.flushing.try_lock()
            && let Err(error) = &*state
        {
            return Err(io_error(error));
        }
        if bytes >= FLUSH_BYTES
            && let Some(wake) = &*self.shared.wake.lock()
        {
            // A full channel means that a wakeup is already pending.
            let _ = wake.try_send(());
        }
        Ok(())
    }

    /// Like [`ReadState::scan`], but also returns the last entry that the result reflects.
    #[track_caller]
    pub fn scan_at(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<(Vec<Row>, Option<LogId>), StateError> {
        may_wait_for_disk();
        if limit == 0 || end.is_some_and(|end| end <= start) {
            return Ok((Vec::new(), self.applied()?.0));
        }
        let current = self.current();
        let cf_of_table = cf(&current.db, table)?;
        let bound = current.bounds.read(table);
        let (above, applied, snapshot) = {
            // Read the write buffer and snapshot RocksDB under one lock, so no entry is seen half applied.
            let layers = current.layers();
            (layers.range(table, start, end, limit), layers.applied().0, current.db.snapshot())
        };
        let applied = match applied {
            Some(applied) => Some(applied),
            None => {
                let row = snapshot.get_cf(cf(&current.db, Table::Meta)?, KEY_APPLIED).map_err(read_error)?;
                decode_applied(row)?
            }
        };
        let bound = Some(bound).filter(|bound| current.bounds.still_holds(bound));
        let rows = merge_over(above, limit, |limit| {
            let from = bound.as_ref().map_or(start, |bound| bound.bound().max(start));
            let mut options = ReadOptions::default();
            options.fill_cache(limit <= CACHED_SCAN_ROWS_MAX);
            if let Some(end) = end {
                if end <= from {
                    return Ok(Vec::new());
                }
                options.set_iterate_upper_bound(end);
            }
            let from = IteratorMode::From(from, Direction::Forward);
            let rows = snapshot.iterator_cf_opt(cf_of_table, options, from);
            let rows: Vec<Row> = rows
                .take(limit)
                .map(|row| row.map(|(key, value)| (key.into_vec(), value.into_vec())))
                .collect::<Result<_, _>>()
                .map_err(read_error)?;
            // If the scan covered the start of the table, cache the first live key, so that later scans begin
            // there and skip the tombstones before it.
            if let Some(bound) = bound.filter(|bound| start <= bound.bound())
                && let Some(first) = rows.first().map(|(key, _)| key.as_slice()).or(end)
            {
                current.bounds.raise(&bound, first);
            }
            Ok(rows)
        });
        Ok((rows?, applied))
    }

    pub fn timer(&self) -> &IoTimer {
        &self.shared.timer
    }

    pub fn activity(&self) -> &Activity {
        &self.shared.activity
    }

    #[track_caller]
    pub fn background_errors(&self) -> u64 {
        may_wait_for_disk();
        background_errors(&self.current().db)
    }

    /// Reads the whole state from disk to verify every checksum. See `scrub_table`.
    pub fn scrub(&self, mut pause: impl FnMut() -> bool) -> io::Result<()> {
        for table in Table::ALL {
            let current = self.current();
            let cf = cf(&current.db, table).map_err(io_error)?;
            scrub_table(&current.db, cf, &mut pause)?;
        }
        let current = self.current();
        check_tables(&current.db, &current.dir, &mut pause)
    }

    pub fn make_durable(&self) -> io::Result<()> {
        self.current().flush()
    }

    /// Returns an upper estimate of the disk space that [`Self::checkpoint`] needs. Existing files are only
    /// linked. The write buffer is written twice (WAL and tables), and RocksDB's memtables once.
    pub fn checkpoint_bytes(&self) -> u64 {
        may_wait_for_disk();
        let current = self.current();
        let buffered = |table| {
            let cf = cf(&current.db, table).ok()?;
            current.db.property_int_value_cf(cf, rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES).ok()?
        };
        let buffers: u64 = Table::ALL.into_iter().filter_map(buffered).sum();
        let layers = current.layers();
        let layers = layers.fresh.bytes() + layers.flushing.as_ref().map_or(0, |layer| layer.bytes());
        buffers + 2 * layers as u64
    }

    /// Writes a checkpoint of the state to `dir`, which must not exist, and returns its metadata.
    pub fn checkpoint(&self, dir: &Path) -> io::Result<SnapshotMeta> {
        {
            let _copying = self.shared.copying.lock();
            let current = self.current();
            current.flush()?;
            Checkpoint::new(&current.db).map_err(io_error)?.create_checkpoint(dir).map_err(io_error)?;
        }
        read_meta(dir)
    }

    /// Atomically replaces the state with a copy of the database in `source`.
    pub fn replace(&self, source: &Path) -> io::Result<()> {
        let _copying = self.shared.copying.lock();
        let old = self.current();
        let number = old.number + 1;
        let root = &self.shared.root;
        let dir = root.join(format!("db-{number}"));
        remove_dir_if_there(&dir)?;
        copy_or_link_dir(source, &dir)?;
        sync_dir(root)?;
        let new = OpenDb::open(root, number, self.shared.memory, self.shared.timer.clone())?;
        if let Some(level) = level_of(&new)? {
            self.note_level(level)?;
        }
        write_durably(&root.join(POINTER), format!("{number}\n").as_bytes())?;
        *self.shared.current.write() = Arc::new(new);
        old.replaced.is_replaced.store(true, Ordering::Release);
        Ok(())
    }
}

/// Returns true if `table` is empty. Gives up with false after an error or too many tombstones.
fn is_certainly_empty(db: &DB, table: &ColumnFamily) -> bool {
    let mut options = ReadOptions::default();
    options.set_max_skippable_internal_keys(PROBED_TOMBSTONES_MAX);
    let mut rows = db.raw_iterator_cf_opt(table, options);
    rows.seek_to_first();
    !rows.valid() && rows.status().is_ok()
}

impl ReadState for StateHandle {
    #[track_caller]
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        may_wait_for_disk();
        let current = self.current();
        // Read the write buffer before the database: a row leaves it only once flushed, so none is missed.
        let (wanted, wanted_probe) = {
            let layers = current.layers();
            if let Some(known) = layers.get(table, key).or_else(|| layers.hot_rows.get(table, key)) {
                return Ok(known);
            }
            (layers.hot_rows.wants(table), layers.hot_rows.wants_probe(table))
        };
        let cf_of_table = cf(&current.db, table)?;
        let value = current.db.get_cf_opt(cf_of_table, key, &current.reads).map_err(read_error)?;
        if let Some(generation) = wanted_probe.filter(|_| value.is_none()) {
            let is_empty = is_certainly_empty(&current.db, cf_of_table);
            current.layers_mut().hot_rows.keep_probe(generation, table, is_empty);
        }
        if let Some(generation) = wanted {
            current.layers_mut().hot_rows.keep(generation, table, key, value.as_deref());
        }
        Ok(value)
    }

    #[track_caller]
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        may_wait_for_disk();
        let current = self.current();
        let layers = current.layers();
        if end.is_some_and(|end| start < end) && layers.covers_range(table, start, end) {
            return merge_over(layers.range(table, start, end, limit), limit, |_| Ok(Vec::new()));
        }
        drop(layers);
        Ok(self.scan_at(table, start, end, limit)?.0)
    }
}

/// A view of the state that records which log index its last scan reflects.
pub struct DatedState<'a> {
    state: &'a StateHandle,
    index: Cell<u64>,
}

impl<'a> DatedState<'a> {
    pub fn new(state: &'a StateHandle) -> Self {
        Self { state, index: Cell::new(0) }
    }

    pub fn index(&self) -> u64 {
        self.index.get()
    }
}

impl ReadState for DatedState<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.state.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        let (rows, applied) = self.state.scan_at(table, start, end, limit)?;
        self.index.set(applied.map_or(0, |applied| applied.index));
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireLogId;
    use std::time::Instant;

    #[test]
    fn the_database_gets_its_share_of_the_memory() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::new(360 << 20).unwrap()).unwrap();
        let db = &state.shared.current().db;
        let capacity = db.property_int_value_cf(cf(db, Table::Keys).unwrap(), "rocksdb.block-cache-capacity");
        assert_eq!(
            (capacity.unwrap(), state.shared.memory.write_buffers_bytes()),
            (Some(240 << 20), 120 << 20)
        );
    }

    #[test]
    fn a_few_rows_in_each_table_fit_the_least_memory() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::new(StateMemory::BYTES_MIN).unwrap()).unwrap();
        for index in 1..=4 {
            let rows = Table::ALL
                .map(|table| (0..20).map(move |row| ((table, vec![index, row]), Some(vec![0; 200]))));
            let applied = WireLogId { term: 1, index: index.into() };
            state.commit(rows.into_iter().flatten().collect(), applied.into(), None).unwrap();
            state.make_durable().unwrap();
        }
        let db = &state.current().db;
        let rows =
            db.property_int_value_cf(cf(db, Table::Keys).unwrap(), "rocksdb.num-entries-active-mem-table");
        assert_eq!(rows.unwrap(), Some(80), "RocksDB has begun a table file");
    }

    #[test]
    fn a_hot_row_is_read_as_it_was_written_last() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        let read = || state.get(Table::AccessTokens, b"t").unwrap();
        assert_eq!(read(), None);
        for (index, value) in (1..).zip([Some(vec![1]), Some(vec![2]), None]) {
            let writes = Writes::from([((Table::AccessTokens, b"t".to_vec()), value.clone())]);
            state.commit(writes, WireLogId { term: 1, index }.into(), None).unwrap();
            assert_eq!(read(), value);
            state.make_durable().unwrap();
            assert_eq!([read(), read()], [value.clone(), value]);
        }
        state.load([(Table::AccessTokens, b"t".to_vec(), vec![3])]).unwrap();
        assert_eq!(read(), Some(vec![3]));
    }

    #[test]
    fn a_table_with_a_row_behind_many_tombstones_does_not_count_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        let rows = (0..=100).map(|key| ((Table::Keys, vec![key]), (key == 100).then(Vec::new)));
        state.commit(rows.collect(), WireLogId { term: 1, index: 1 }.into(), None).unwrap();
        state.make_durable().unwrap();
        assert_eq!([0, 100].map(|key| state.get(Table::Keys, &[key]).unwrap()), [None, Some(Vec::new())]);
    }

    #[test]
    fn a_scan_knows_how_far_the_state_was() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        let dated = DatedState::new(&state);
        for index in 1..5 {
            let writes = Writes::from([((Table::Keys, vec![index]), Some(Vec::new()))]);
            let applied = WireLogId { term: 1, index: index.into() };
            state.commit(writes, applied.into(), None).unwrap();
            for in_database in [false, true] {
                if in_database {
                    state.make_durable().unwrap();
                }
                let rows = dated.scan(Table::Keys, b"", None, 10).unwrap();
                assert_eq!((rows.len(), dated.index()), (index.into(), index.into()));
                // An empty range too.
                dated.scan(Table::Keys, b"b", Some(b"a"), 10).unwrap();
                assert_eq!(dated.index(), u64::from(index));
            }
        }
    }

    /// RocksDB opens most files only when it reads them, so a reader would miss what is deleted too early.
    #[test]
    fn a_replaced_database_is_deleted_once_no_one_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(&dir.path().join("state"), StateMemory::default()).unwrap();
        let writes = Writes::from([((Table::Keys, b"k".to_vec()), Some(b"v".to_vec()))]);
        state.commit(writes, WireLogId { term: 1, index: 1 }.into(), None).unwrap();
        let copy = dir.path().join("copy");
        state.checkpoint(&copy).unwrap();
        let replaced = state.current().dir.clone();
        let rows = state.frozen(|frozen| {
            state.replace(&copy).unwrap();
            assert!(replaced.exists(), "it is deleted while it is being read");
            frozen.scan(Table::Keys, b"", None, 2).unwrap()
        });
        assert_eq!(rows.unwrap(), [(b"k".to_vec(), b"v".to_vec())]);
        // The flusher may be the last that holds it.
        let began = Instant::now();
        while replaced.exists() {
            assert!(began.elapsed() < Duration::from_secs(20), "it is never deleted");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_replaced_state_has_every_table_of_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| StateHandle::open(&dir.path().join(name), StateMemory::default()).unwrap();
        let source = open("source");
        let state = open("state");
        let copy = dir.path().join("copy");
        let writes = Writes::from(Table::ALL.map(|table| ((table, b"k".to_vec()), Some(b"v".to_vec()))));
        source.commit(writes, WireLogId { term: 1, index: 1 }.into(), None).unwrap();
        source.checkpoint(&copy).unwrap();
        state.replace(&copy).unwrap();
        for table in Table::ALL {
            assert_eq!(state.get(table, b"k").unwrap(), Some(b"v".to_vec()), "{table:?}");
        }
    }
}
