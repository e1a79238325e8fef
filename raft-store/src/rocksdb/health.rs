//! Whether an open database is sound.

use crate::rocksdb::sst_check::check_table;
use crate::system::raft_thread::may_wait_for_disk;
use rocksdb::{ColumnFamily, DB, IteratorMode, ReadOptions};
use std::io;
use std::path::Path;

/// Bytes read between two pauses.
pub const PIECE_BYTES: usize = 1 << 20;

/// Reads a whole table past the cache, with checksums. `pause` is called after each piece and returns whether to
/// continue.
pub fn read_through(db: &DB, cf: &ColumnFamily, pause: &mut impl FnMut() -> bool) -> io::Result<()> {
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

/// The error of a read, with the table that is damaged. RocksDB opens most tables only at their first read, and some of its
/// errors about their descriptions name no file.
pub fn with_damaged_table(db: &DB, error: rocksdb::Error) -> io::Error {
    match check_tables(db, db.path(), &mut || true) {
        Err(damage) if damage.kind() == io::ErrorKind::InvalidData => {
            io::Error::other(format!("{damage} ({error})"))
        }
        _ => io::Error::other(error),
    }
}

/// Checks what reading the rows does not check of an open database's tables. See [`check_table`].
pub fn check_tables(db: &DB, dir: &Path, pause: &mut impl FnMut() -> bool) -> io::Result<()> {
    for table in db.live_files().map_err(io::Error::other)? {
        match check_table(&dir.join(table.name.trim_start_matches('/'))) {
            // It was compacted away meanwhile. A table that is needed and missing would keep the database from
            // opening.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            checked => checked?,
        }
        if !pause() {
            break;
        }
    }
    Ok(())
}

/// How often RocksDB has failed in the background; after that it writes nothing, or soon will not.
pub fn background_errors(db: &DB) -> u64 {
    may_wait_for_disk();
    db.property_int_value(rocksdb::properties::BACKGROUND_ERRORS).ok().flatten().unwrap_or(0)
}
