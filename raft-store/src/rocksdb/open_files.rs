//! How a replica and the rest of its process share the limit of open files.

/// One database keeps at most this fraction of the limit open for its tables ...
const TABLES_FRACTION: u64 = 32;
/// ... and within these bounds. RocksDB takes no fewer. A table of the state holds up to 64 MiB, one of the log 4 MiB.
const TABLES_MIN: u64 = 20;
const TABLES_MAX: u64 = 1024;
/// Databases that may be open at once: the log, the state, its replacement, and a snapshot being checked.
const DATABASES: u64 = 4;
/// Files of a database beside its tables: write-ahead logs, manifest, notes, tables that are being written.
const OTHER_PER_DATABASE: u64 = 12;
/// Connections that peers may open, as a fraction of the limit ...
const PEERS_FRACTION: u64 = 8;
/// ... and within these bounds. Three members need about a dozen.
const PEERS_MIN: u64 = 64;
const PEERS_MAX: u64 = 256;
/// Connections to peers, snapshots in transfer, and what the process itself needs.
const OTHERS: u64 = 32;

/// Files that this process may have open.
pub fn limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills in a structure that we own.
    let code = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    // The usual default.
    if code == 0 { limit.rlim_cur } else { 1024 }
}

/// Tables that one database may keep open in a process with this limit.
fn tables(limit: u64) -> u64 {
    (limit / TABLES_FRACTION).clamp(TABLES_MIN, TABLES_MAX)
}

/// Connections that peers may open in a process with this limit.
pub(crate) fn peers(limit: u64) -> u64 {
    (limit / PEERS_FRACTION).clamp(PEERS_MIN, PEERS_MAX)
}

/// Open files that must be left to the replica of a process with this limit.
pub fn reserve(limit: u64) -> u64 {
    DATABASES * (tables(limit) + OTHER_PER_DATABASE) + peers(limit) + OTHERS
}

/// Bounds the open tables of a database.
pub(crate) fn bound(options: &mut rocksdb::Options) {
    options.set_max_open_files(i32::try_from(tables(limit())).unwrap_or(i32::MAX));
    // With that bound an open loads at most 16 tables. By default it would start 15 threads for each column family all the same.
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
