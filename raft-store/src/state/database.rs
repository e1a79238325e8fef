//! One database of the state, overlaid by the latest commits in memory ([`crate::state::write_buffer`]).

use crate::raft::encoding::{WireLogId, WireStoredMembership};
use crate::raft::types::{LogId, StoredMembership};
use crate::rocksdb::database::Database;
use crate::rocksdb::options::{column_family_options, db_options, synced, tables_of};
use crate::rocksdb::sst_check::with_damaged_tables;
use crate::rocksdb::wal_check::{Wal, check_db};
use crate::state::compaction_pace::CompactionPace;
use crate::state::memory::StateMemory;
use crate::state::scan_lower_bounds::LowerBounds;
use crate::state::write_buffer::{Layer, Layers};
use crate::system::files::{io_error, make_dir_atomically, remove_dir_if_there};
use crate::system::io_timing::IoTimer;
use crate::system::raft_thread::{may_wait_for_disk, offload_disk_work};
use holdfast_tables::codec::{decode, encode};
use holdfast_tables::{StateError, Table};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DataBlockIndexType, Options,
    ReadOptions, WriteBatch,
};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The Bloom filters' bits per row.
const BLOOM_BITS: f64 = 10.0;
/// A memtable's allocation step. With RocksDB's default of 1 MiB, a few rows in each table would use up the
/// smallest memory budget.
const ARENA_BLOCK_BYTES: usize = 128 << 10;

/// The row of `meta` with the log id of the last applied entry.
pub const KEY_APPLIED: &[u8] = b"applied";
/// The row of `meta` with the membership at the last applied entry.
pub const KEY_MEMBERSHIP: &[u8] = b"membership";

/// Decodes the row [`KEY_APPLIED`], which is missing until an entry is applied.
pub fn decode_applied(row: Option<Vec<u8>>) -> Result<Option<LogId>, StateError> {
    row.map(|row| decode::<WireLogId>(&row).map(LogId::from)).transpose()
}

/// Decodes the row [`KEY_MEMBERSHIP`]. A missing row stands for the empty membership.
pub fn decode_membership(row: Option<Vec<u8>>) -> Result<StoredMembership, StateError> {
    let Some(row) = row else { return Ok(StoredMembership::default()) };
    decode::<WireStoredMembership>(&row)?.try_into()
}

pub fn read_error(error: impl std::fmt::Display) -> StateError {
    StateError::Read(error.to_string())
}

pub struct OpenDb {
    pub db: Database,
    /// Default read options, cached because the `rocksdb` crate would allocate them for each read.
    pub reads: ReadOptions,
    pub dir: PathBuf,
    pub number: u64,
    pub layers: RwLock<Layers>,
    pub bounds: LowerBounds,
    /// Held while the write buffer is flushed. Keeps the first error, after which the database's content is
    /// unknown and all writes and commits fail.
    pub flushing: Mutex<Result<(), String>>,
    pub timer: Arc<IoTimer>,
    pace: CompactionPace,
    /// Deletes a replaced database's directory on drop. Must come after `db`, which has to be closed first.
    pub replaced: Replaced,
}

/// Deletes a replaced database's directory on drop, and no earlier, because RocksDB opens its files lazily.
pub struct Replaced {
    dir: PathBuf,
    pub is_replaced: AtomicBool,
}

impl Drop for Replaced {
    fn drop(&mut self) {
        if self.is_replaced.load(Ordering::Acquire) {
            let dir = std::mem::take(&mut self.dir);
            offload_disk_work(move || {
                // If this fails, the next start removes the directory.
                if let Err(error) = remove_dir_if_there(&dir) {
                    tracing::warn!(%error, dir = %dir.display(), "the replaced state can't be removed yet");
                }
            });
        }
    }
}

fn table_options(cache: &Cache, memory: StateMemory, pace: &CompactionPace) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_bloom_filter(BLOOM_BITS, false);
    blocks.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
    let mut options = column_family_options(blocks);
    pace.install(&mut options);
    options.set_write_buffer_size(memory.write_buffers_bytes() / 2);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    // Add a Bloom filter to memtables, since most reads are point lookups, often of rows that do not exist.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.01);
    options
}

/// Opens a database with all of its existing tables, and creates any of `tables` that are missing.
fn open_db(dir: &Path, tables: &[Table], memory: StateMemory, pace: &CompactionPace) -> io::Result<Database> {
    check_db(dir, Wal::Unsynced)?;
    // Recover the WAL up to its first damage of any kind. The Raft log replays the rest.
    let mut options = db_options(rocksdb::DBRecoveryMode::PointInTime)?;
    // A batch touches several tables: they must reach the disk together even when memtables are flushed.
    options.set_atomic_flush(true);
    options.set_db_write_buffer_size(memory.write_buffers_bytes());
    options.set_max_total_wal_size(2 * memory.write_buffers_bytes() as u64);
    let cache = Cache::new_lru_cache(memory.block_cache_bytes());
    let mut unknown = tables_of(dir)?;
    unknown.retain(|name| tables.iter().all(|table| table.name() != name));
    let cfs = tables.iter().map(|table| table.name().to_owned()).chain(unknown);
    let cfs = cfs.map(|name| ColumnFamilyDescriptor::new(name, table_options(&cache, memory, pace)));
    let db = DB::open_cf_descriptors(&options, dir, cfs);
    db.map(Database::from).map_err(|e| io_error(with_damaged_tables(dir, &e)))
}

impl OpenDb {
    /// Opens the database `db-{number}` in `root`, creating it if needed.
    pub fn open(root: &Path, number: u64, memory: StateMemory, timer: Arc<IoTimer>) -> io::Result<Self> {
        let dir = root.join(format!("db-{number}"));
        let pace = CompactionPace::default();
        if !dir.try_exists()? {
            // Create the database atomically, since RocksDB takes several steps and the power may fail. Omit
            // the column families, which slow down an open: the next open adds each of them atomically.
            make_dir_atomically(&dir, |aside| open_db(aside, &[], memory, &pace).map(drop))?;
        }
        let db = open_db(&dir, &Table::ALL, memory, &pace)?;
        let (layers, bounds) = (RwLock::default(), LowerBounds::default());
        let replaced = Replaced { dir: dir.clone(), is_replaced: AtomicBool::new(false) };
        Ok(Self {
            db,
            reads: ReadOptions::default(),
            dir,
            number,
            layers,
            bounds,
            flushing: Mutex::new(Ok(())),
            timer,
            pace,
            replaced,
        })
    }

    pub fn layers(&self) -> RwLockReadGuard<'_, Layers> {
        self.layers.read()
    }

    pub fn layers_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        self.layers.write()
    }

    #[track_caller]
    pub fn flush(&self) -> io::Result<()> {
        may_wait_for_disk();
        let mut state = self.flushing.lock();
        if let Err(error) = &*state {
            return Err(io_error(error));
        }
        let Some(layer) = self.layers_mut().set_aside() else { return Ok(()) };
        self.write(&layer).inspect_err(|error| *state = Err(error.to_string()))
    }

    /// Writes one layer of the write buffer to RocksDB. The caller holds `flushing`.
    pub(super) fn write(&self, layer: &Layer) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        let cfs = Table::ALL.map(|table| cf(&self.db, table));
        for (table, (key, value)) in layer.rows() {
            let cf = cfs[table as usize].as_ref().map_err(io_error)?;
            match value {
                Some(value) => batch.put_cf(cf, key, value),
                None => batch.delete_cf(cf, key),
            }
        }
        let meta = cf(&self.db, Table::Meta).map_err(io_error)?;
        if let Some(applied) = layer.applied {
            batch.put_cf(meta, KEY_APPLIED, encode(&WireLogId::from(applied)));
        }
        if let Some(membership) = &layer.membership {
            batch.put_cf(meta, KEY_MEMBERSHIP, encode(&WireStoredMembership::from(membership)));
        }
        // Scans start at each table's cached first key, so lower those keys to include the new rows. Such
        // updates must not overlap, which the `flushing` lock ensures.
        let bounds = self.bounds.write(Table::ALL.into_iter().filter_map(|table| layer.first(table)));
        // Sync the write, or a power loss could drop the end of one WAL file but keep the next, and RocksDB
        // would not notice the hole. No client request waits for this sync.
        let in_flight = self.timer.begin();
        self.db.write_opt(batch, &synced()).map_err(io_error)?;
        drop((in_flight, bounds));
        self.layers_mut().flushed();
        self.pace.poll(&self.db, cfs.into_iter().flatten());
        Ok(())
    }
}

pub fn cf(db: &DB, table: Table) -> Result<&ColumnFamily, StateError> {
    db.cf_handle(table.name())
        .ok_or_else(|| StateError::Damaged(format!("table {} is missing", table.name())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tables::Writes;

    fn open(root: &Path) -> OpenDb {
        OpenDb::open(root, 1, StateMemory::default(), Arc::default()).unwrap()
    }

    /// Writes a batch with the key `[index]`.
    fn write(db: &OpenDb, index: u8) {
        let writes = Writes::from([((Table::Keys, vec![index]), Some(Vec::new()))]);
        db.layers_mut().fresh.absorb(writes, WireLogId { term: 1, index: index.into() }.into(), None);
        db.flush().unwrap();
    }

    #[test]
    fn every_batch_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        (1..=3).for_each(|index| write(&db, index));
        let stats = db.db.property_value("rocksdb.dbstats").unwrap().unwrap();
        assert!(stats.contains("Cumulative WAL: 3 writes, 3 syncs"), "{stats}");
    }

    /// The reason for those syncs. If this fails, RocksDB has learned to notice such a hole.
    #[test]
    fn rocksdb_does_not_miss_the_last_batch_of_an_earlier_wal_file() {
        let (dir, after_loss) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (db, lost) = (open(dir.path()), after_loss.path().join("db-1"));
        std::fs::create_dir(&lost).unwrap();
        let copy = |is_wanted: &dyn Fn(&Path) -> bool| {
            for name in std::fs::read_dir(&db.dir).unwrap().map(|file| file.unwrap().file_name()) {
                if is_wanted(Path::new(&name)) && !lost.join(&name).exists() {
                    std::fs::copy(db.dir.join(&name), lost.join(&name)).unwrap();
                }
            }
        };
        write(&db, 1);
        copy(&|_| true);
        write(&db, 2);
        // This begins the next file.
        db.db.flush_cf(cf(&db.db, Table::Keys).unwrap()).unwrap();
        write(&db, 3);
        copy(&|name| name.extension().is_some_and(|extension| extension == "log"));

        let db = open(after_loss.path()).db;
        let has = |index: u8| db.get_cf(cf(&db, Table::Keys).unwrap(), [index]).unwrap().is_some();
        assert_eq!([1, 2, 3].map(has), [true, false, true]);
    }
}
