//! Expired keys are freed and old records deleted, in bounded batches. Nothing depends on it but memory and those who wait: an
//! expired key can be acquired without a sweep.

use super::commands::SweepKey;
use super::index::{index_key, put_key};
use super::reads::KeyReads;
use super::release::end_expired;
use crate::entry::Applier;
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::planted::{Bug, planted};

pub(crate) fn sweep_key(cx: &mut Applier, seen: &SweepKey) -> Result<(), StateError> {
    let namespace = &seen.namespace;
    let name = &seen.name;
    let entry = row_keys::timed(seen.indexed_at_ms, &row_keys::pair(namespace, name));
    if cx.txn.get(Table::KeyExpiry, &entry)? != Some(seen.token.to_be_bytes().to_vec()) {
        return Ok(());
    }
    let key = cx.view().key(namespace, name)?;
    match key.filter(|key| key.token == seen.token && key.indexed_at_ms == seen.indexed_at_ms) {
        // The key was freed or acquired again.
        None => cx.txn.delete(Table::KeyExpiry, entry),
        Some(key) if key.expires_at_ms <= cx.now_ms || planted(Bug::SweepTrustsItsProposer) => {
            end_expired(cx, namespace, name, &key)?
        }
        // Renewed since it was indexed.
        Some(mut key) => {
            cx.txn.delete(Table::KeyExpiry, entry);
            key.indexed_at_ms = key.expires_at_ms;
            put_key(cx, namespace, name, &key);
            index_key(cx, namespace, name, &key);
        }
    }
    Ok(())
}
