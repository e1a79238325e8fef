//! Read-only access to databases that are not otherwise open.

use super::database::{KEY_APPLIED, KEY_MEMBERSHIP, cf, decode_applied, decode_membership};
use crate::raft::types::SnapshotMeta;
use crate::rocksdb::database::Database;
use crate::rocksdb::health::{check_tables, scrub_table, with_damaged_table};
use crate::rocksdb::open_files;
use crate::rocksdb::options::tables_of;
use crate::rocksdb::sst_check::with_damaged_tables;
use crate::system::files::io_error;
use crate::system::raft_thread::may_wait_for_disk;
use holdfast_tables::Table;
use rocksdb::{DB, Options};
use std::io;
use std::path::Path;

#[track_caller]
pub fn open_read_only(dir: &Path) -> io::Result<Database> {
    may_wait_for_disk();
    let mut options = Options::default();
    // Track WAL files in the manifest, as the writer does. Otherwise RocksDB crashes if the manifest lists a
    // WAL file (facebook/rocksdb#13235), as it does in a checkpoint made while a memtable filled.
    options.set_track_and_verify_wals_in_manifest(true);
    open_files::bound(&mut options);
    DB::open_cf_for_read_only(&options, dir, tables_of(dir)?, false)
        .map(Database::from)
        .map_err(|e| io_error(with_damaged_tables(dir, &e)))
}

pub fn read_meta(dir: &Path) -> io::Result<SnapshotMeta> {
    let db = open_read_only(dir)?;
    let meta = cf(&db, Table::Meta).map_err(io_error)?;
    let get = |key: &[u8]| db.get_cf(meta, key).map_err(|e| with_damaged_table(&db, e));
    let last_log_id = decode_applied(get(KEY_APPLIED)?).map_err(io_error)?;
    let last_membership = decode_membership(get(KEY_MEMBERSHIP)?).map_err(io_error)?;
    Ok(SnapshotMeta { last_log_id, last_membership })
}

/// Reads the whole database in `dir` to verify every checksum. It must not be open elsewhere.
pub fn scrub_dir(dir: &Path, mut pause: impl FnMut() -> bool) -> io::Result<()> {
    let db = open_read_only(dir)?;
    for table in tables_of(dir)? {
        let cf = db.cf_handle(&table).ok_or_else(|| io_error(format!("table {table} is missing")))?;
        scrub_table(&db, cf, &mut pause)?;
    }
    check_tables(&db, dir, &mut pause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireLogId;
    use crate::state::database::OpenDb;
    use crate::state::handle::StateHandle;
    use crate::state::memory::StateMemory;
    use holdfast_tables::{ReadState, Writes};
    use std::sync::Arc;

    #[test]
    fn a_database_whose_manifest_names_a_wal_file_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let db = OpenDb::open(dir.path(), 1, StateMemory::default(), Arc::default()).unwrap();
        for index in 1..=2 {
            let writes = Writes::from([((Table::Keys, b"k".to_vec()), Some(Vec::new()))]);
            db.layers_mut().fresh.absorb(writes, WireLogId { term: 1, index }.into(), None);
            db.flush().unwrap();
            // This begins the next WAL file. The table `meta` still needs the last one.
            db.db.flush_cf(cf(&db.db, Table::Keys).unwrap()).unwrap();
        }
        let path = db.dir.clone();
        drop(db);
        assert_eq!(read_meta(&path).unwrap().last_log_id.unwrap().index, 2);
        scrub_dir(&path, || true).unwrap();
    }

    #[test]
    #[ignore = "writes as fast as the disk can: make test-soak"]
    fn checkpoints_that_are_made_while_write_buffers_fill_can_be_installed() {
        let dir = tempfile::tempdir().unwrap();
        let memory = StateMemory::new(StateMemory::BYTES_MIN).unwrap();
        let open = |name: &str| StateHandle::open(&dir.path().join(name), memory).unwrap();
        let (source, target) = (open("source"), open("target"));
        let write = |index: u64| {
            // A table that is written seldom keeps an older WAL file alive.
            let writes = Writes::from([
                ((Table::Keys, b"index".to_vec()), Some(index.to_be_bytes().to_vec())),
                (
                    (Table::ALL[index as usize % Table::ALL.len()], b"large".to_vec()),
                    Some(vec![0; memory.write_buffers_bytes() / 2]),
                ),
            ]);
            source.commit(writes, WireLogId { term: 1, index }.into(), None).unwrap();
            source.make_durable().unwrap();
        };
        write(1);
        std::thread::scope(|scope| {
            let copying = scope.spawn(|| {
                for number in 0..10 {
                    let copy = dir.path().join(format!("copy-{number}"));
                    let index = source.checkpoint(&copy).unwrap().last_log_id.unwrap().index;
                    target.replace(&copy).unwrap();
                    assert_eq!(target.get(Table::Keys, b"index").unwrap().unwrap(), index.to_be_bytes());
                }
            });
            (2..).take_while(|_| !copying.is_finished()).for_each(write);
        });
    }
}
