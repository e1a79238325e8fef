//! The tables of the log's database, and what is read of them at the start.

use crate::membership::naming::{Disk, DiskIdentity, Starts};
use crate::raft::encoding::decode_entry;
use crate::raft::types::LogEntry;
use crate::rocksdb::database::Database;
use crate::rocksdb::options::{db_options, synced, tables_of};
use crate::rocksdb::sst_check::with_damaged_tables;
use crate::rocksdb::wal_check::{Wal, check_db};
use crate::system::files::io_error;
use bytes::Bytes;
use holdfast_core::codec::{decode, encode};
use rocksdb::{ColumnFamilyDescriptor, DB, Direction, IteratorMode, Options};
use std::io;
use std::path::Path;

/// Entries that RocksDB keeps in memory before it writes a table file. A second buffer fills meanwhile.
const WRITE_BUFFER_BYTES: usize = 32 << 20;

pub const CF_LOG: &str = "log";
pub const CF_META: &str = "meta";
pub const KEY_VOTE: &[u8] = b"vote";
pub const KEY_PURGED: &[u8] = b"purged";
pub const KEY_COMMITTED: &[u8] = b"committed";
pub const KEY_IDENTITY: &[u8] = b"identity";
pub const KEY_STARTS: &[u8] = b"starts";
pub const KEY_NAMING: &[u8] = b"naming";

/// The key that an entry is stored under.
pub fn index_key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Opens the database, or makes an empty one.
pub fn open_db(dir: &Path) -> io::Result<Database> {
    // A torn tail is what power loss leaves of an unsynced write. Any other damage must stop the replica.
    check_db(dir, Wal::Synced)?;
    let mut options = db_options(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_max_total_wal_size(256 << 20);
    let mut tables = tables_of(dir)?;
    tables.retain(|name| ![CF_LOG, CF_META].contains(&name.as_str()));
    let cfs = [CF_LOG, CF_META].map(str::to_owned).into_iter().chain(tables).map(|name| {
        let mut options = Options::default();
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        ColumnFamilyDescriptor::new(name, options)
    });
    let db = DB::open_cf_descriptors(&options, dir, cfs);
    db.map(Database::from).map_err(|e| io_error(with_damaged_tables(dir, &e)))
}

/// Reads the disk's identity and starts; makes the identity if the database is new.
pub fn read_disk(db: &DB) -> io::Result<Disk> {
    let meta = db.cf_handle(CF_META).ok_or_else(|| io_error("the log has no meta table"))?;
    let read = |key: &[u8]| db.get_cf(meta, key).map_err(io_error);
    let identity = read(KEY_IDENTITY)?.map(|b| decode::<DiskIdentity>(&b).map_err(io_error)).transpose()?;
    let starts = read(KEY_STARTS)?.map(|b| decode::<Starts>(&b).map_err(io_error)).transpose()?;
    let starts = starts.unwrap_or_default();
    if let Some(identity) = identity {
        return Ok(Disk { identity, starts });
    }
    let identity = DiskIdentity::random();
    db.put_cf_opt(meta, KEY_IDENTITY, encode(&identity), &synced()).map_err(io_error)?;
    Ok(Disk { identity, starts })
}

pub fn last_on_disk(db: &DB) -> io::Result<Option<LogEntry>> {
    let cf = db.cf_handle(CF_LOG).ok_or_else(|| io_error("the log table is missing"))?;
    match db.iterator_cf(cf, IteratorMode::End).next() {
        None => Ok(None),
        Some(row) => {
            let (key, value) = row.map_err(io_error)?;
            let index = u64::from_be_bytes(key.as_ref().try_into().map_err(io_error)?);
            Ok(Some(decode_entry(index, &Bytes::from(value)).map_err(io_error)?))
        }
    }
}

/// Checks that the log continues right after its purged part.
pub fn check_first_after(db: &DB, purged: u64) -> io::Result<()> {
    let cf = db.cf_handle(CF_LOG).ok_or_else(|| io_error("the log table is missing"))?;
    match db.iterator_cf(cf, IteratorMode::From(&index_key(purged + 1), Direction::Forward)).next() {
        Some(Ok((key, _))) if *key == index_key(purged + 1) => Ok(()),
        Some(Err(error)) => Err(io_error(error)),
        _ => {
            Err(io_error(format!("the log does not continue at index {} after its purged part", purged + 1)))
        }
    }
}
