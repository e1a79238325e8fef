//! Recognises the two files that SQLite in WAL mode creates even for reads, so that reads cause no save.

use crate::transfer::disk::open_if_regular;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

const HEADER: [u8; 16] = *b"SQLite format 3\0";
pub(crate) const INDEX_SUFFIX: &[u8] = b"-shm";
const LOG_SUFFIX: &[u8] = b"-wal";

/// Returns true if `name` is a database's WAL index, which SQLite rebuilds on the first open.
pub(crate) fn is_index(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    name.strip_suffix(INDEX_SUFFIX).is_some_and(|database| is_database(dir, database))
}

/// Returns true if `name` is a database's WAL. An empty WAL is equivalent to a missing one.
pub(crate) fn is_log(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    name.strip_suffix(LOG_SUFFIX).is_some_and(|database| is_database(dir, database))
}

fn is_database(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    let mut header = [0; HEADER.len()];
    open_if_regular(dir, name).is_some_and(|file| file.read_exact_at(&mut header, 0).is_ok())
        && header == HEADER
}
