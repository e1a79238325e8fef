use crate::rocksdb::open_files;
use rocksdb::{BlockBasedOptions, ChecksumType, DB, DBCompressionType, Options, WriteOptions};
use std::io;
use std::path::Path;

/// RocksDB writes table files to disk in steps of this size (except their last MiB), so that a sync of the
/// Raft log never waits behind much data. Without `sync_file_range`, as on ZFS, each step syncs the file.
const WRITE_BACK_BYTES: usize = 256 << 10;
/// The size at which RocksDB rotates its info log, `LOG`.
const NOTES_BYTES_MAX: usize = 8 << 20;
/// How many info logs a database keeps.
const NOTES_FILES_MAX: usize = 4;
/// The size at which RocksDB starts a new manifest file, which grows with every flush and is read at startup.
const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// The format of table files, pinned to one that every release reads and `sst_check` understands.
const TABLE_FORMAT_VERSION: i32 = 7;

/// Returns the options that both databases of a replica share.
pub fn db_options(recovery: rocksdb::DBRecoveryMode) -> io::Result<Options> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(recovery);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_paranoid_checks(true);
    options.set_max_log_file_size(NOTES_BYTES_MAX);
    options.set_keep_log_file_num(NOTES_FILES_MAX);
    // Disable statistics: their timer thread reads globals that C++ destroys at exit, and would crash.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    // Use one flush thread and two compaction threads per process. Each database runs one compaction at a
    // time, so the log's database is compacted even during a long compaction of the state's.
    options.increase_parallelism(2);
    // Smooth out writes with small syncs. RocksDB's rate limiter is not used: it waits by the wall clock, so
    // setting the clock back would stop flushes for that long.
    options.set_bytes_per_sync(WRITE_BACK_BYTES as u64);
    options.set_writable_file_max_buffer_size(WRITE_BACK_BYTES as u64);
    // The `rocksdb` crate has no setter for this option.
    let mut options =
        options.get_options_from_string("strict_bytes_per_sync=true").map_err(io::Error::other)?;
    open_files::bound(&mut options);
    Ok(options)
}

/// Returns the base options of every column family.
///
/// The format is pinned because RocksDB's defaults depend on its version and build. Releases have no
/// compression library, so they could not read files that another build has compressed.
pub fn column_family_options(mut blocks: BlockBasedOptions) -> Options {
    blocks.set_format_version(TABLE_FORMAT_VERSION);
    blocks.set_checksum_type(ChecksumType::XXH3);
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::None);
    options.set_block_based_table_factory(&blocks);
    options
}

/// Lists the column families in `dir`, including any from a newer version, since RocksDB must open them all.
/// A new database has only the default one.
pub fn tables_of(dir: &Path) -> io::Result<Vec<String>> {
    if !dir.join("CURRENT").try_exists()? {
        return Ok(vec![rocksdb::DEFAULT_COLUMN_FAMILY_NAME.to_owned()]);
    }
    DB::list_cf(&Options::default(), dir).map_err(io::Error::other)
}

pub fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notes_of_rocksdb_are_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open(&db_options(rocksdb::DBRecoveryMode::PointInTime).unwrap(), dir.path()).unwrap();
        // With nothing to flush, RocksDB writes only two notes, of about 200 bytes together.
        for _ in 0..(NOTES_FILES_MAX + 2) * NOTES_BYTES_MAX / 200 {
            db.flush().unwrap();
        }
        let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        let notes = files.filter(|file| file.file_name().to_string_lossy().starts_with("LOG"));
        let sizes: Vec<_> = notes.map(|file| file.metadata().unwrap().len()).collect();
        assert_eq!(sizes.len(), NOTES_FILES_MAX, "{sizes:?}");
        assert!(sizes.iter().all(|bytes| *bytes < NOTES_BYTES_MAX as u64 + 4096), "{sizes:?}");
    }

    #[test]
    fn the_manifest_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open(&db_options(rocksdb::DBRecoveryMode::PointInTime).unwrap(), dir.path()).unwrap();
        // The manifest gets the first and the last key of each file.
        let key = vec![7; 128 << 10];
        for _ in 0..MANIFEST_BYTES_MAX / key.len() {
            db.put(&key, []).unwrap();
            db.flush().unwrap();
            db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        }
        let current = std::fs::read_to_string(dir.path().join("CURRENT")).unwrap();
        let bytes = dir.path().join(current.trim()).metadata().unwrap().len();
        assert!(bytes < (MANIFEST_BYTES_MAX + 4 * key.len()) as u64, "{bytes}");
    }
}
