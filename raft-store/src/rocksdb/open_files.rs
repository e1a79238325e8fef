//! Divides the limit on open files between a replica and the rest of its process.

use nix::sys::resource::{Resource, getrlimit};

/// Each database's open table files may use 1/32 of the process's limit on open files.
const TABLES_FRACTION: u64 = 32;
/// The bounds on a database's open table files. The minimum is RocksDB's. A file holds up to 64 MiB of the
/// state, or 4 MiB of the log.
const TABLES_MIN: u64 = 20;
const TABLES_MAX: u64 = 1024;
/// Databases that may be open at once: the log, the state, its replacement, and a snapshot being checked.
const DATABASES: u64 = 4;
/// A database's other open files: write-ahead logs, manifest, info log and tables being written.
const OTHER_PER_DATABASE: u64 = 12;
/// Incoming connections from peers may use 1/8 of the limit on open files.
const PEERS_FRACTION: u64 = 8;
/// The floor for the limit on incoming peer connections. A three-member cluster needs about a dozen.
const PEERS_MIN: u64 = 64;
const PEERS_MAX: u64 = 256;
/// Descriptors for outgoing peer connections, snapshot transfers and the process itself.
const OTHERS: u64 = 32;

pub fn limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft)
}

fn tables(limit: u64) -> u64 {
    (limit / TABLES_FRACTION).clamp(TABLES_MIN, TABLES_MAX)
}

/// Returns how many incoming peer connections are allowed under `limit`.
pub(crate) fn peers(limit: u64) -> u64 {
    (limit / PEERS_FRACTION).clamp(PEERS_MIN, PEERS_MAX)
}

/// Returns how many of the process's `limit` open files must be reserved for the replica.
pub fn reserve(limit: u64) -> u64 {
    DATABASES * (tables(limit) + OTHER_PER_DATABASE) + peers(limit) + OTHERS
}

pub(crate) fn bound(options: &mut rocksdb::Options) {
    options.set_max_open_files(i32::try_from(tables(limit())).unwrap_or(i32::MAX));
    // Open table files on one thread, not on RocksDB's default of 16 per column family. More would not help:
    // with `max_open_files` set, RocksDB loads at most 16 files when it opens a database.
    options.set_max_file_opening_threads(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_have_most_of_the_open_files_and_some_of_a_few() {
        assert_eq!((reserve(300), reserve(1_024)), (224, 336));
        assert!(reserve(65_536) < 65_536 / 10 && reserve(u64::MAX) < 5_000);
    }
}
