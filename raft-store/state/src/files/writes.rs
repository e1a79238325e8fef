use super::records::FilesStoreRecord;
use crate::entry::Context;
use holdfast_tables::{Table, row_keys};
use holdfast_types::KeyConfig;
use holdfast_types::files::FilesRecord;

fn index_entries(record: &FilesRecord, row: &[u8]) -> impl Iterator<Item = (Table, Vec<u8>)> {
    let home = if record.is_open || record.is_damaged { record.home.as_ref() } else { None };
    let home = home.map(|home| (Table::FilesHomes, [home.data_id.as_bytes(), &[0], row].concat()));
    let due = record
        .collection
        .map(|due| (Table::FilesCollections, row_keys::collection(&record.store, due.at_ms, row)));
    home.into_iter().chain(due)
}

pub(super) fn bytes(record: &FilesRecord) -> u64 {
    record.head.map_or(0, |head| head.bytes)
}

pub(super) fn put_store(cx: &mut Context, url: &str, store: &FilesStoreRecord) {
    cx.put(Table::FilesStores, url, store);
}

pub(super) fn put_files(
    cx: &mut Context,
    key: &KeyConfig,
    stored: Option<&FilesRecord>,
    record: &FilesRecord,
) {
    let row = row_keys::key(key.as_name());
    for (table, entry) in stored.iter().flat_map(|stored| index_entries(stored, &row)) {
        cx.txn.delete(table, entry);
    }
    for (table, entry) in index_entries(record, &row) {
        cx.txn.put(table, entry, Vec::new());
    }
    cx.put(Table::Files, row, record);
}
