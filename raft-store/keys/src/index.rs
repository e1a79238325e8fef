//! Writes a key's row and its entry in the expiry index, which sweeps scan.

use crate::context::EntryContext;
use crate::outcome::{KeyNotice, Renewal, RenewedKey};
use crate::platform::Platform;
use crate::record::KeyRecord;
use holdfast_tables::{Table, row_keys};

pub(crate) fn put_key(cx: &mut EntryContext<impl Platform>, namespace: &str, name: &str, record: &KeyRecord) {
    cx.put(Table::Keys, row_keys::pair(namespace, name), record);
}

/// Renews a key whose expiry is in its own row, not in a lease page. Leaves the expiry index stale to save a
/// write; the sweep corrects it.
pub(crate) fn extend_key(
    cx: &mut EntryContext<impl Platform>,
    namespace: &str,
    name: &str,
    mut key: KeyRecord,
    expiry_ms: u64,
) {
    key.expires_at_ms = key.expires_at_ms.max(cx.now_ms.saturating_add(expiry_ms));
    let token = key.token;
    let named = || RenewedKey::Named { namespace: namespace.to_owned(), name: name.to_owned(), token };
    tell_renewal(cx, named, key.expires_at_ms);
    put_key(cx, namespace, name, &key);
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

pub(crate) fn index_key(
    cx: &mut EntryContext<impl Platform>,
    namespace: &str,
    name: &str,
    record: &KeyRecord,
) {
    let at = row_keys::timed(record.indexed_at_ms, &row_keys::pair(namespace, name));
    cx.txn.put(Table::KeyExpiry, at, record.token.to_be_bytes().to_vec());
}
