//! Compares the users' settings in two backups, ignoring changes that a cluster or a restore makes itself.

use crate::{BackupError, Reader, Row};
use holdfast_state::alarms::AlarmRecord;
use holdfast_state::kept::KeyRules;
use holdfast_state::templates::TemplateRecord;
use holdfast_tables::codec::decode;
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::files::{FilesRecord, is_temporary};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

/// Returns the names of the kinds of settings in which two backups differ. Saves of files are not compared.
pub fn differing_settings(one: impl Read, other: impl Read) -> Result<BTreeSet<&'static str>, BackupError> {
    Ok(digests(one)?.symmetric_difference(&digests(other)?).map(|(kind, _)| *kind).collect())
}

fn digests(source: impl Read) -> Result<BTreeSet<(&'static str, Vec<u8>)>, BackupError> {
    let mut hashers: BTreeMap<&'static str, Sha256> = BTreeMap::new();
    let mut reader = Reader::open(source)?;
    while let Some(rows) = reader.next_rows()? {
        for row in &rows {
            let found = setting(row).map_err(|error| BackupError::record(row.table, error))?;
            let Some((kind, value)) = found else { continue };
            let hasher = hashers.entry(kind).or_default();
            for part in [&row.key, &value] {
                hasher.update((part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }
    }
    Ok(hashers.into_iter().map(|(kind, hasher)| (kind, hasher.finalize().to_vec())).collect())
}

/// Returns the row's kind, and the part of its value that a user has set.
fn setting(row: &Row) -> Result<Option<(&'static str, Vec<u8>)>, StateError> {
    let whole = |kind: &'static str| Some((kind, row.value.clone()));
    Ok(match row.table {
        Table::AccessTokens => whole("access tokens"),
        Table::Machines => whole("machines"),
        Table::KeySettings => whole("keys' variables"),
        Table::Hosts => whole("host names"),
        Table::TlsPems => whole("certificates"),
        Table::Templates => {
            Some(("templates", decode::<TemplateRecord>(&row.value)?.version.to_le_bytes().to_vec()))
        }
        Table::Alarms => Some(("alarms", decode::<AlarmRecord>(&row.value)?.at_ms.to_le_bytes().to_vec())),
        Table::KeyRules => {
            let rules = decode::<KeyRules>(&row.value)?;
            let keep = rules.operators_keep().map(|keep| (&keep.template, &keep.tag));
            let value = format!("{keep:?} {}", rules.is_suspended);
            rules.is_by_operator().then_some(("kept or suspended keys", value.into_bytes()))
        }
        Table::Files => {
            let mut saves = decode::<FilesRecord>(&row.value)?.checkpoints.saves;
            let namespace = row_keys::split_pair(&row.key).map_or("", |(namespace, _)| namespace);
            saves.retain(|name, save| !is_temporary(namespace, name, save));
            (!saves.is_empty()).then(|| ("checkpoints or code", format!("{saves:?}").into_bytes()))
        }
        _ => None,
    })
}
