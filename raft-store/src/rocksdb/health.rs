//! Integrity checks of an open database.

use crate::rocksdb::sst_check::check_table;
use crate::system::raft_thread::may_wait_for_disk;
use rocksdb::{ColumnFamily, DB, IteratorMode, ReadOptions};
use std::io;
use std::path::Path;

/// How many bytes a scan for corruption reads between pauses.
pub const PIECE_BYTES: usize = 1 << 20;

/// Reads a whole table, bypassing the cache and verifying checksums. Stops early if `pause` returns false.
pub fn scrub_table(db: &DB, cf: &ColumnFamily, pause: &mut impl FnMut() -> bool) -> io::Result<()> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_verify_checksums(true);
    let mut bytes = 0;
    for row in db.iterator_cf_opt(cf, options, IteratorMode::Start) {
        let (key, value) = row.map_err(|error| with_damaged_table(db, error))?;
        bytes += key.len() + value.len();
        if bytes >= PIECE_BYTES {
            bytes = 0;
            if !pause() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Adds the name of the corrupt file, if any, to a read error. RocksDB opens most table files lazily, and
/// some of its errors about their metadata name no file.
pub fn with_damaged_table(db: &DB, error: rocksdb::Error) -> io::Error {
    match check_tables(db, db.path(), &mut || true) {
        Err(damage) if damage.kind() == io::ErrorKind::InvalidData => {
            io::Error::other(format!("{damage} ({error})"))
        }
        _ => io::Error::other(error),
    }
}

/// Checks the metadata of all table files, which reading the rows does not cover. See [`check_table`].
pub fn check_tables(db: &DB, dir: &Path, pause: &mut impl FnMut() -> bool) -> io::Result<()> {
    for table in db.live_files().map_err(io::Error::other)? {
        match check_table(&dir.join(table.name.trim_start_matches('/'))) {
            // A compaction has just deleted the file. Had it been lost, RocksDB would have failed to open.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            checked => checked?,
        }
        if !pause() {
            break;
        }
    }
    Ok(())
}

/// Returns the count of RocksDB's background errors, after which it stops accepting writes.
pub fn background_errors(db: &DB) -> u64 {
    may_wait_for_disk();
    db.property_int_value(rocksdb::properties::BACKGROUND_ERRORS).ok().flatten().unwrap_or(0)
}
