//! Reads databases that no one has open.

use super::database::{KEY_APPLIED, KEY_MEMBERSHIP, cf};
use crate::raft::encoding::{WireLogId, WireStoredMembership};
use crate::raft::types::{SnapshotMeta, StoredMembership};
use crate::rocksdb::database::Database;
use crate::rocksdb::health::{check_tables, read_through};
use crate::rocksdb::open_files;
use crate::rocksdb::options::tables_of;
use crate::rocksdb::sst_check::with_damaged_tables;
use crate::system::files::io_error;
use crate::system::raft_thread::may_wait_for_disk;
use holdfast_core::codec::decode;
use holdfast_core::kv::Table;
use rocksdb::{DB, Options};
use std::io;
use std::path::Path;

#[track_caller]
fn open_read_only(dir: &Path) -> io::Result<Database> {
    may_wait_for_disk();
    let mut options = Options::default();
    open_files::bound(&mut options);
    DB::open_cf_for_read_only(&options, dir, tables_of(dir)?, false)
        .map(Database::from)
        .map_err(|e| io_error(with_damaged_tables(dir, &e)))
}

/// What the database in `dir` holds.
pub fn read_meta(dir: &Path) -> io::Result<SnapshotMeta> {
    let db = open_read_only(dir)?;
    let meta = cf(&db, Table::Meta).map_err(io_error)?;
    let applied = db
        .get_cf(meta, KEY_APPLIED)
        .map_err(io_error)?
        .map(|b| decode::<WireLogId>(&b).map_err(io_error))
        .transpose()?;
    let last_membership = match db.get_cf(meta, KEY_MEMBERSHIP).map_err(io_error)? {
        Some(bytes) => {
            decode::<WireStoredMembership>(&bytes).and_then(StoredMembership::try_from).map_err(io_error)?
        }
        None => StoredMembership::default(),
    };
    Ok(SnapshotMeta { last_log_id: applied.map(Into::into), last_membership })
}

/// Reads everything in the database in `dir`, which must not be open elsewhere, so that every checksum is checked.
/// See [`read_through`].
pub fn scrub_dir(dir: &Path, mut pause: impl FnMut() -> bool) -> io::Result<()> {
    let db = open_read_only(dir)?;
    for table in tables_of(dir)? {
        let cf = db.cf_handle(&table).ok_or_else(|| io_error(format!("table {table} is missing")))?;
        read_through(&db, cf, &mut pause).map_err(io_error)?;
    }
    check_tables(&db, dir, &mut pause)
}
