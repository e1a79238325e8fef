use crate::{BackupError, Reader};
use holdfast_tables::codec::decode;
use holdfast_tables::{Table, row_keys};
use holdfast_types::KeyName;
use holdfast_types::files::FilesRecord;
use std::io::Read;

/// Calls `visit` with the name and the record of each key's files, including templates' code.
pub fn each_files_record(
    source: impl Read,
    mut visit: impl FnMut(KeyName, FilesRecord),
) -> Result<(), BackupError> {
    let mut reader = Reader::open(source)?;
    while let Some(rows) = reader.next_rows()? {
        for row in rows.iter().filter(|row| row.table == Table::Files) {
            let key = row_keys::split_key(&row.key)
                .ok_or_else(|| BackupError::record(row.table, "it has no key"))?;
            let record = decode(&row.value).map_err(|error| BackupError::record(row.table, error))?;
            visit(key, record);
        }
    }
    Ok(())
}
