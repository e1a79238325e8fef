//! Options that both databases of a replica share.

use crate::rocksdb::open_files;
use rocksdb::{DB, Options, WriteOptions};
use std::io;
use std::path::Path;

/// Step in which the disk gets a file while it is written. All at once at its end would delay the syncs of the log.
const WRITE_BACK_BYTES: u64 = 1 << 20;

/// Options that both databases of a replica share.
pub fn db_options(recovery: rocksdb::DBRecoveryMode) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(recovery);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_paranoid_checks(true);
    options.set_keep_log_file_num(4);
    options.set_max_background_jobs(2);
    options.set_bytes_per_sync(WRITE_BACK_BYTES);
    open_files::bound(&mut options);
    options
}

/// The tables of the database in `dir`, those that this program does not know included: one of a newer version may have made
/// them, and RocksDB opens a database only with all of its tables. None if there is no database.
pub fn tables_of(dir: &Path) -> io::Result<Vec<String>> {
    if !dir.join("CURRENT").try_exists()? {
        return Ok(Vec::new());
    }
    DB::list_cf(&Options::default(), dir).map_err(io::Error::other)
}

/// Options of a write that returns once it is durable.
pub fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}
