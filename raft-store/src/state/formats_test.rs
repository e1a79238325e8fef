//! States that programs of other versions have written.

use crate::raft::types::{CommittedLeader, LogId};
use crate::rocksdb::options::db_options;
use crate::state::handle::StateHandle;
use crate::state::memory::StateMemory;
use crate::state::read_only::{read_meta, scrub_dir};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{ReadState, Table, Writes, row_keys};
use rocksdb::{DB, DBRecoveryMode, Options};
use std::path::Path;

fn write(state: &StateHandle, index: u64, table: Table, key: &[u8], value: &[u8]) {
    let writes = Writes::from([((table, key.to_vec()), Some(value.to_vec()))]);
    state.commit(writes, LogId { leader_id: CommittedLeader::new(1), index }, None).unwrap();
    state.make_durable().unwrap();
}

/// Changes the tables of a closed state.
fn change_tables(dir: &Path, change: impl FnOnce(&mut DB)) {
    let options = db_options(DBRecoveryMode::PointInTime).unwrap();
    let tables = DB::list_cf(&Options::default(), dir).unwrap();
    change(&mut DB::open_cf(&options, dir, tables).unwrap());
}

/// A newer program makes its tables when it starts. Until the format level is raised, the earlier one can be started
/// again, and gets snapshots with such tables.
#[test]
fn a_state_may_have_an_unknown_table_and_lack_a_known_one() {
    let dir = tempfile::tempdir().unwrap();
    let (root, copy) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateHandle::open(&root, StateMemory::default()).unwrap();
    write(&state, 1, Table::Keys, b"k", b"v");
    drop(state);
    change_tables(&root.join("db-1"), |db| {
        db.create_cf("future", &Options::default()).unwrap();
        db.drop_cf(Table::SuppliedEnds.name()).unwrap();
    });
    assert_eq!(read_meta(&root.join("db-1")).unwrap().last_log_id.unwrap().index, 1);
    let state = StateHandle::open(&root, StateMemory::default()).unwrap();
    assert_eq!(state.scan(Table::SuppliedEnds, b"", None, 1).unwrap(), []);
    state.checkpoint(&copy).unwrap();
    scrub_dir(&copy, || true).unwrap();
    state.replace(&copy).unwrap();
    assert_eq!(state.get(Table::Keys, b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

#[test]
fn a_state_of_a_later_format_level_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let (root, copy) = (dir.path().join("state"), dir.path().join("copy"));
    let state = StateHandle::open(&root, StateMemory::default()).unwrap();
    write(&state, 1, Table::Keys, b"k", b"v");
    write(&state, 2, Table::Meta, row_keys::FORMAT, &(FORMAT_LEVEL_MAX + 1).to_be_bytes());
    let noted = std::fs::read_to_string(dir.path().join("format")).unwrap();
    assert!(noted.starts_with(&format!("{}\n", FORMAT_LEVEL_MAX + 1)), "{noted}");
    state.checkpoint(&copy).unwrap();
    let refused = |error: std::io::Error| {
        let wanted = format!("which reads up to {FORMAT_LEVEL_MAX}");
        assert!(error.to_string().ends_with(&wanted), "{error}");
    };
    refused(state.replace(&copy).unwrap_err());
    drop(state);
    refused(StateHandle::open(&root, StateMemory::default()).err().unwrap());
}

/// Releases have no compression library, and RocksDB's default is to use one if it was built with any.
#[test]
fn every_column_family_of_both_databases_has_the_released_table_format() {
    let dir = tempfile::tempdir().unwrap();
    let _log = crate::log::tables::open_db(&dir.path().join("log")).unwrap();
    let _state = StateHandle::open(&dir.path().join("state"), StateMemory::default()).unwrap();
    for db in ["log", "state/db-1"].map(|name| dir.path().join(name)) {
        let families = DB::list_cf(&Options::default(), &db).unwrap();
        let files = std::fs::read_dir(&db).unwrap().map(|entry| entry.unwrap().file_name());
        let newest = files.filter(|name| name.to_string_lossy().starts_with("OPTIONS-")).max().unwrap();
        let options = std::fs::read_to_string(db.join(newest)).unwrap();
        for wanted in [
            "compression=kNoCompression",
            "bottommost_compression=kDisableCompressionOption",
            "format_version=7",
            "checksum=kXXH3",
        ] {
            let count = options.lines().filter(|line| line.trim() == wanted).count();
            assert_eq!(count, families.len(), "{wanted} in {families:?}");
        }
    }
}
