//! Writes a key's row and its entry in the expiry index, which sweeps scan.

use crate::context::EntryContext;
use crate::outcome::{KeyNotice, Renewal, RenewedKey};
use crate::platform::Platform;
use crate::record::KeyRecord;
use holdfast_tables::{Table, row_keys};
use holdfast_types::KeyName;

pub(crate) fn put_key(cx: &mut EntryContext<impl Platform>, key: KeyName, record: &KeyRecord) {
    cx.put(Table::Keys, row_keys::key(key), record);
}

/// Renews a key whose expiry is in its own row, not in a lease page. Leaves the expiry index stale to save a
/// write; the sweep corrects it.
pub(crate) fn extend_key(
    cx: &mut EntryContext<impl Platform>,
    name: KeyName,
    mut key: KeyRecord,
    expiry_ms: u64,
) {
    key.expires_at_ms = key.expires_at_ms.max(cx.now_ms.saturating_add(expiry_ms));
    tell_renewal(cx, || RenewedKey::named(name, key.token), key.expires_at_ms);
    put_key(cx, name, &key);
}

pub(crate) fn tell_renewal(
    cx: &mut EntryContext<impl Platform>,
    key: impl FnOnce() -> RenewedKey,
    expires_at_ms: u64,
) {
    if cx.txn.tells_renewals() {
        cx.notices.push(KeyNotice::Renewed(Renewal { key: key(), at_ms: cx.now_ms, expires_at_ms }));
    }
}

pub(crate) fn index_key(cx: &mut EntryContext<impl Platform>, key: KeyName, record: &KeyRecord) {
    let at = row_keys::timed(record.indexed_at_ms, &row_keys::key(key));
    cx.txn.put(Table::KeyExpiry, at, record.token.0.to_be_bytes().to_vec());
}
