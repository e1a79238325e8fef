//! The column families of the log's database, and the reads that are done at startup.

use crate::identity::naming::{Disk, DiskIdentity, Starts};
use crate::raft::encoding::decode_entry;
use crate::raft::types::{LogEntry, LogId};
use crate::rocksdb::database::Database;
use crate::rocksdb::options::{column_family_options, db_options, synced, tables_of};
use crate::rocksdb::sst_check::with_damaged_tables;
use crate::rocksdb::wal_check::{Wal, check_db};
use crate::system::files::io_error;
use bytes::Bytes;
use holdfast_tables::codec::{Format, SameAtAllLevels, decode, encode};
use rocksdb::{BlockBasedOptions, ColumnFamily, ColumnFamilyDescriptor, DB, Direction, IteratorMode};
use std::io;
use std::path::Path;

/// The size of the log's memtable. It is small to keep flushes short, since all replicas flush at once.
const WRITE_BUFFER_BYTES: usize = 4 << 20;
/// Most memtables of the log. All but one absorb bursts while they wait to be flushed.
const WRITE_BUFFERS_MAX: i32 = 16;
/// The WAL size at which RocksDB flushes all column families, so that old WAL files can be deleted. It is
/// small, because deleting much at once delays syncs on file systems that discard (TRIM) freed blocks.
const WAL_BYTES_MAX: u64 = 8 << 20;

pub const CF_LOG: &str = "log";
pub const CF_META: &str = "meta";
pub const KEY_VOTE: &[u8] = b"vote";
pub const KEY_PURGED: &[u8] = b"purged";
pub const KEY_COMMITTED: &[u8] = b"committed";
pub const KEY_IDENTITY: &[u8] = b"identity";
pub const KEY_STARTS: &[u8] = b"starts";
pub const KEY_NAMING: &[u8] = b"naming";

pub fn index_key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

pub fn open_db(dir: &Path) -> io::Result<Database> {
    // Tolerate only a torn tail, which a power loss can cause. Any other corruption must stop the replica.
    check_db(dir, Wal::Synced)?;
    let mut options = db_options(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords)?;
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    let mut tables = tables_of(dir)?;
    tables.retain(|name| ![CF_LOG, CF_META].contains(&name.as_str()));
    let cfs = [CF_LOG, CF_META].map(str::to_owned).into_iter().chain(tables).map(|name| {
        let mut options = column_family_options(BlockBasedOptions::default());
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        // Move files out of RocksDB's level 0 at once, since a log purge cannot delete them there. Few of
        // them overlap, so this is cheap.
        options.set_level_zero_file_num_compaction_trigger(1);
        ColumnFamilyDescriptor::new(name, options)
    });
    let db = DB::open_cf_descriptors(&options, dir, cfs);
    db.map(Database::from).map_err(|e| io_error(with_damaged_tables(dir, &e)))
}

/// Reads the disk's identity and its history of process starts. Generates the identity for a new database.
pub fn read_disk(db: &DB) -> io::Result<Disk> {
    let identity = read_meta::<DiskIdentity>(db, KEY_IDENTITY)?;
    let starts = read_meta::<Starts>(db, KEY_STARTS)?.unwrap_or_default();
    if let Some(identity) = identity {
        return Ok(Disk { identity, starts });
    }
    let identity = DiskIdentity::random();
    write_meta(db, KEY_IDENTITY, &identity)?;
    Ok(Disk { identity, starts })
}

pub fn table<'a>(db: &'a DB, name: &str) -> io::Result<&'a ColumnFamily> {
    db.cf_handle(name).ok_or_else(|| io_error(format!("table {name} is missing")))
}

pub fn read_meta<T: Format>(db: &DB, key: &[u8]) -> io::Result<Option<T>> {
    let bytes = db.get_cf(table(db, CF_META)?, key).map_err(io_error)?;
    bytes.map(|bytes| decode(&bytes).map_err(io_error)).transpose()
}

pub fn write_meta(db: &DB, key: &[u8], value: &impl SameAtAllLevels) -> io::Result<()> {
    db.put_cf_opt(table(db, CF_META)?, key, encode(value), &synced()).map_err(io_error)
}

/// Deletes the table files that hold nothing after index `purged`, which must already be the durable purge
/// point. Files that RocksDB has yet to move or compact are left for the next purge.
///
/// A range tombstone is avoided: its file would overlap all others, and RocksDB would rewrite the whole log.
/// Stale rows up to the purge point may therefore remain, even truncated ones, and must never be read.
pub fn delete_purged_files(db: &DB, purged: u64) -> io::Result<()> {
    let cf = table(db, CF_LOG)?;
    db.delete_file_in_range_cf(cf, index_key(0), index_key(purged))
        .map_err(|error| io_error(format!("deleting the log's files up to index {purged} failed: {error}")))
}

/// Returns the last entry on disk, or `None` if all are purged.
pub fn last_on_disk(db: &DB, purged: Option<LogId>) -> io::Result<Option<LogEntry>> {
    let cf = table(db, CF_LOG)?;
    let Some(row) = db.iterator_cf(cf, IteratorMode::End).next() else { return Ok(None) };
    let (key, value) = row.map_err(io_error)?;
    let index = u64::from_be_bytes(key.as_ref().try_into().map_err(io_error)?);
    if purged.is_some_and(|purged| index <= purged.index) {
        return Ok(None);
    }
    decode_entry(index, &Bytes::from(value)).map(Some).map_err(io_error)
}

/// Checks that the log continues right after its purged part.
pub fn check_no_gap(db: &DB, purged: u64) -> io::Result<()> {
    let cf = table(db, CF_LOG)?;
    match db.iterator_cf(cf, IteratorMode::From(&index_key(purged + 1), Direction::Forward)).next() {
        Some(Ok((key, _))) if *key == index_key(purged + 1) => Ok(()),
        Some(Err(error)) => Err(io_error(error)),
        _ => {
            Err(io_error(format!("the log does not continue at index {} after its purged part", purged + 1)))
        }
    }
}
