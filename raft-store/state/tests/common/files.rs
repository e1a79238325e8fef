//! Builders of the commands for keys' files, and the invariants of their tables.

use holdfast_state::backends::Launch;
use holdfast_state::files::{CopyReads, FileReads, FilesAction, FilesCommand};
use holdfast_state::log::Command;
use holdfast_tables::old_levels::FORMAT_LEVEL_FILES;
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::files::{CLUSTER_STORE, CODE_NAMESPACE, SaveFormat};
use holdfast_types::{DroneCondition, FilesCondition};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub const STORE: &str = "store";

pub fn command(store: &str, epoch: u64, action: FilesAction) -> Command {
    Command::Files(Box::new(FilesCommand { store: store.to_owned(), epoch, action }))
}

/// An executable with files. `on_loss` is `resume` or `wait`.
pub fn executable(on_loss: &str) -> Launch {
    launch(json!({"files": {"on_loss": on_loss}}))
}

/// An empty executable with these options.
pub fn launch(options: Value) -> Launch {
    Launch::new(json!({}), serde_json::from_value(options).unwrap())
}

/// The condition of a drone that reads only format 1, as old logs have it.
pub fn condition(store: &str, problem: Option<&str>) -> DroneCondition {
    let files = FilesCondition {
        store: store.to_owned(),
        problem: problem.map(str::to_owned),
        ..FilesCondition::default()
    };
    DroneCondition { files: Some(Box::new(files)), ..DroneCondition::default() }
}

/// The condition of a drone that reads format 2.
pub fn newer_condition(store: &str) -> DroneCondition {
    let files =
        FilesCondition { store: store.to_owned(), format: SaveFormat::V2, ..FilesCondition::default() };
    DroneCondition { files: Some(Box::new(files)), ..DroneCondition::default() }
}

/// An executable with files that only such a drone honours.
pub fn excluding() -> Launch {
    launch(json!({"files": {"exclude": ["*.log"]}}))
}

/// The indexes have exactly the entries of the records, and each store's counts are those of its records.
pub(super) fn tables_agree(state: &MemState) {
    let view = View(state);
    let mut records = view.files_from(&[], None, usize::MAX).unwrap();
    // Until its first commit, the record of a template's code has only the upload's token.
    records.retain(|(key, record)| key.namespace != CODE_NAMESPACE || record.generation.epoch > 0);
    let stores = view.files_stores().unwrap();
    assert!(stores.is_empty() || view.format_level().unwrap() >= FORMAT_LEVEL_FILES);
    let mut homes = BTreeSet::new();
    let mut collections = BTreeSet::new();
    for (key, record) in &records {
        let row = row_keys::key(key.as_name());
        let (_, store) = stores.iter().find(|(url, _)| *url == record.store).unwrap();
        assert!((1..=store.epoch).contains(&record.generation.epoch), "{record:?}");
        // An accepted loss can leave a closed record without a head, and a move passes that loss on to the
        // next start.
        let required = view.required_save(key).unwrap().unwrap_or_default();
        let may_be_closed = record.head.is_some() || required.may_have_lost || required.has_moved;
        assert!(if record.is_open { record.home.is_some() } else { may_be_closed }, "{record:?}");
        assert!(record.is_open || record.save_problem.is_none(), "{record:?}");
        assert!(record.is_open || !record.needs_marker || required.has_moved, "{record:?}");
        assert!(record.store != CLUSTER_STORE || record.collection.is_none(), "{record:?}");
        if let Some(home) = record.home.as_ref().filter(|_| record.is_open || record.is_damaged) {
            homes.insert([home.data_id.as_bytes(), &[0], &row].concat());
        }
        if let Some(due) = record.collection {
            assert!(Some(due.anchor) <= record.head_id(), "{record:?}");
            collections.insert(row_keys::collection(&record.store, due.at_ms, &row));
        }
    }
    let index = |table| -> BTreeSet<Vec<u8>> {
        state.scan(table, &[], None, usize::MAX).unwrap().into_iter().map(|(entry, _)| entry).collect()
    };
    assert_eq!(index(Table::FilesHomes), homes);
    assert_eq!(index(Table::FilesCollections), collections);
    let mut log = BTreeSet::new();
    for (key, required) in view.required_saves(None, usize::MAX).unwrap() {
        assert!(required.index <= view.copies().unwrap().last_save_index, "{required:?}");
        log.insert(row_keys::timed(required.index, &row_keys::key(key.as_name())));
    }
    assert_eq!(index(Table::RequiredSaveLog), log);
    for (url, store) in &stores {
        let own = records.iter().map(|(_, record)| record).filter(|record| record.store == *url);
        // A deleted key that has begun again in another store still counts.
        assert!(store.keys >= own.clone().count() as u64, "{store:?}");
        assert_eq!(store.bytes, own.filter_map(|record| record.head).map(|head| head.bytes).sum::<u64>());
    }
}
