//! When keys expire, and what a sweep would find.

use super::{View, read};
use crate::command::{Command, Sweep, SweepKey};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{DRONE_KEEP_MS, SWEEP_KEYS_MAX};
use crate::records::{KeyRecord, LeasePage};

impl<R: ReadState> View<R> {
    /// `None` if the key is free. It may have expired: compare `expires_at_ms` with the cluster time.
    pub fn key(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        let mut missed = None;
        while let Some(mut key) = self.key_row(namespace, name)? {
            if self.update_expiry(&mut key)? {
                return Ok(Some(key));
            }
            // Entries can be applied between two reads. But a lease leaves its page only when its key is freed.
            if missed.replace(key.token) == Some(key.token) {
                return Err(damaged(format!("key {name:?} is not in its page")));
            }
        }
        Ok(None)
    }

    /// The record as it is stored: the expiry of a [paged](KeyRecord::page) key is out of date.
    pub(crate) fn key_row(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        read(&self.0, Table::Keys, &keys::pair(namespace, name))
    }

    /// Gives a stored record its present expiry. Returns `false` if its page no longer has it.
    pub(super) fn update_expiry(&self, key: &mut KeyRecord) -> Result<bool, StateError> {
        let Some((place, id)) = key.page() else { return Ok(true) };
        let page = self.lease_page(&place)?.unwrap_or_default();
        let lease = page.find(id).ok().map(|at| &page.leases[at]).filter(|lease| lease.token == key.token);
        Ok(lease.map(|lease| key.expires_at_ms = lease.expires_at_ms).is_some())
    }

    /// The page at [`keys::lease_page`].
    pub(crate) fn lease_page(&self, place: &[u8]) -> Result<Option<LeasePage>, StateError> {
        read(&self.0, Table::LeasePages, place)
    }

    /// The sweep that a leader should propose at `now_ms`, if it would find anything.
    pub fn due_sweep(&self, now_ms: u64) -> Result<Option<Command>, StateError> {
        let (keys, records) =
            (self.expired_candidates(now_ms, SWEEP_KEYS_MAX)?, self.has_old_records(now_ms)?);
        let is_due = !keys.is_empty() || records || self.is_due(Table::PageExpiry, now_ms)?;
        Ok(is_due.then_some(Command::Sweep(Sweep { keys, records })))
    }

    /// Keys that may have expired at `now_ms`, by the expiry index. It knows neither of renewals nor of paged keys.
    pub fn expired_candidates(&self, now_ms: u64, limit: usize) -> Result<Vec<SweepKey>, StateError> {
        let rows = self.0.scan(Table::KeyExpiry, &[], Some(&keys::after_time(now_ms)), limit)?;
        let candidate = |(entry, token): (Vec<u8>, Vec<u8>)| {
            let (indexed_at_ms, pair) = keys::split_timed(&entry)?;
            let (namespace, name) = keys::split_pair(pair)?;
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            Some(SweepKey { indexed_at_ms, namespace, name, token: keys::split_token(&token)? })
        };
        rows.into_iter().map(|row| candidate(row).ok_or_else(|| damaged("an entry of key_expiry"))).collect()
    }

    /// Whether a sweep at `now_ms` would find records to delete or to index.
    pub fn has_old_records(&self, now_ms: u64) -> Result<bool, StateError> {
        let Some(cluster) = self.cluster()? else { return Ok(false) };
        for (table, keep_ms) in [
            (Table::Terminated, cluster.terminated_keep_ms),
            (Table::IdempotencyExpiry, 0),
            (Table::SuppliedEnds, 0),
            (Table::DronesHeard, DRONE_KEEP_MS),
            (Table::AccessTokenEnds, 0),
            (Table::KeyRevocationEnds, 0),
        ] {
            if let Some(until_ms) = now_ms.checked_sub(keep_ms)
                && self.is_due(table, until_ms)?
            {
                return Ok(true);
            }
        }
        Ok(self.backfilled_to()?.is_some())
    }
}
