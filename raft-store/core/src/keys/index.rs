//! The rows of a key.

use super::outcome::{Renewal, RenewedKey};
use super::record::KeyRecord;
use crate::entry::{Applier, Wakeup};
use crate::tables::{ReadState, Table, row_keys};

impl<'s, 'b, R: ReadState + ?Sized> Applier<'s, 'b, R> {
    pub(super) fn put_key(&mut self, namespace: &str, name: &str, record: &KeyRecord) {
        self.txn.put(Table::Keys, row_keys::pair(namespace, name), self.encode(record));
    }

    /// Renews a key that is in no page. To write only one record, it leaves the expiry index stale.
    pub(super) fn extend_key(&mut self, namespace: &str, name: &str, mut key: KeyRecord, expiry_ms: u64) {
        key.expires_at_ms = key.expires_at_ms.max(self.now_ms.saturating_add(expiry_ms));
        let token = key.token;
        let named = || RenewedKey::Named { namespace: namespace.to_owned(), name: name.to_owned(), token };
        self.tell_renewal(named, key.expires_at_ms);
        self.put_key(namespace, name, &key);
    }

    pub(super) fn tell_renewal(&mut self, key: impl FnOnce() -> RenewedKey, expires_at_ms: u64) {
        if self.txn.tells_renewals() {
            self.wake(Wakeup::Renewed(Renewal { key: key(), at_ms: self.now_ms, expires_at_ms }));
        }
    }

    /// Adds a key to the expiry index, under its `indexed_at_ms`.
    pub(super) fn file_key(&mut self, namespace: &str, name: &str, record: &KeyRecord) {
        let at = row_keys::timed(record.indexed_at_ms, &row_keys::pair(namespace, name));
        self.txn.put(Table::KeyExpiry, at, record.token.to_be_bytes().to_vec());
    }
}
