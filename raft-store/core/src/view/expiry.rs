//! When keys expire, and what a sweep would find.

use super::{View, read};
use crate::codec::decode;
use crate::command::{Command, Sweep, SweepKey};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{DRONE_KEEP_MS, PAGES_PER_DRONE, SWEEP_KEYS_MAX};
use crate::outcome::{Renewal, RenewedKey};
use crate::records::{KeyRecord, LeasePage, PagedLease, Renewable, Renewer, Rounds};

impl<R: ReadState> View<R> {
    /// `None` if the key is free. It may have expired: compare `expires_at_ms` with the cluster time.
    pub fn key(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        let mut missed = None;
        while let Some(mut key) = self.key_row(namespace, name)? {
            if self.update_expiry(namespace, name, &mut key)? {
                return Ok(Some(key));
            }
            // Entries can be applied between reads, but a lease leaves its page only when its key is freed.
            if missed.replace(key.token) == Some(key.token) {
                return Err(damaged(format!("key {name:?} is not in its page")));
            }
        }
        Ok(None)
    }

    /// The record as it is stored: the expiry of a [paged](KeyRecord::paged) key is out of date.
    pub(crate) fn key_row(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        read(&self.0, Table::Keys, &keys::pair(namespace, name))
    }

    /// Gives a stored record its present expiry. Returns `false` if its page no longer has it.
    pub(super) fn update_expiry(
        &self,
        namespace: &str,
        name: &str,
        key: &mut KeyRecord,
    ) -> Result<bool, StateError> {
        let Some((renewer, id)) = key.paged(namespace, name) else { return Ok(true) };
        // This order yields an expiry that the key really had, even if it joins or leaves a round meanwhile.
        let rounds = self.rounds(renewer)?;
        let page = self.lease_page(&renewer.page(id))?.unwrap_or_default();
        let lease = page.find(id).ok().map(|at| &page.leases[at]).filter(|lease| lease.token == key.token);
        Ok(lease.map(|lease| key.expires_at_ms = rounds.expiry_of(lease)).is_some())
    }

    /// The page at [`Renewer::page`].
    pub(crate) fn lease_page(&self, row_key: &[u8]) -> Result<Option<LeasePage>, StateError> {
        read(&self.0, Table::LeasePages, row_key)
    }

    /// All pages of a renewer, with their keys.
    pub(crate) fn lease_pages(&self, renewer: Renewer) -> Result<Vec<(Vec<u8>, LeasePage)>, StateError> {
        let start = renewer.row();
        let end = renewer.numbered_page(PAGES_PER_DRONE);
        let rows = self.0.scan(Table::LeasePages, &start, Some(&end), PAGES_PER_DRONE.into())?;
        rows.into_iter().map(|(row_key, page)| Ok((row_key, decode(&page)?))).collect()
    }

    pub fn rounds<'a>(&self, renewer: impl Into<Renewer<'a>>) -> Result<Rounds, StateError> {
        Ok(read(&self.0, Table::Rounds, &renewer.into().row())?.unwrap_or_default())
    }

    /// The members of a renewer's round of that ttl.
    pub fn members(&self, renewer: Renewer, own_ttl_ms: Option<u64>) -> Result<Vec<PagedLease>, StateError> {
        let leases = self.lease_pages(renewer)?.into_iter().flat_map(|(_, page)| page.leases);
        Ok(leases.filter(|lease| lease.renewable == Renewable::InRound(own_ttl_ms)).collect())
    }

    /// Namespace, name and token of each key of a renewal, except keys that have since left its round.
    pub fn renewed_keys(&self, renewal: &Renewal) -> Result<Vec<(String, String, u64)>, StateError> {
        let of_backend = |id: &str, token| {
            Ok(self.backend(id)?.map(|backend| (backend.key.namespace, backend.key.name, token)))
        };
        match &renewal.key {
            RenewedKey::Named { namespace, name, token } => {
                Ok(vec![(namespace.clone(), name.clone(), *token)])
            }
            RenewedKey::OfBackend { id, token } => Ok(Vec::from_iter(of_backend(id, *token)?)),
            RenewedKey::OfRound { row, own_ttl_ms } => {
                let renewer = Renewer::of_row(row).ok_or_else(|| damaged("a key of rounds"))?;
                let members = self.members(renewer, *own_ttl_ms)?.into_iter();
                // The others were renewed by name at the same time or later, which is told too.
                let renewed = members.filter(|member| member.expires_at_ms < renewal.expires_at_ms);
                renewed
                    .filter_map(|PagedLease { id, token, .. }| match renewer {
                        Renewer::Drone(_) => of_backend(id.as_str(), token).transpose(),
                        Renewer::Client { namespace, .. } => {
                            Some(Ok((namespace.to_owned(), id.as_str().to_owned(), token)))
                        }
                    })
                    .collect()
            }
        }
    }

    /// The sweep that a leader should propose at `now_ms`, if it would find anything.
    pub fn due_sweep(&self, now_ms: u64) -> Result<Option<Command>, StateError> {
        let keys = self.expired_candidates(now_ms, SWEEP_KEYS_MAX)?;
        let records = self.has_old_records(now_ms)?;
        let is_due = !keys.is_empty()
            || records
            || self.is_due(Table::PageExpiry, now_ms)?
            || self.is_due(Table::RoundExpiry, now_ms)?;
        Ok(is_due.then_some(Command::Sweep(Sweep { keys, records })))
    }

    /// Keys that may have expired at `now_ms`, by the expiry index, which ignores renewals and paged keys.
    pub fn expired_candidates(&self, now_ms: u64, limit: usize) -> Result<Vec<SweepKey>, StateError> {
        let rows = self.0.scan(Table::KeyExpiry, &[], Some(&keys::after_time(now_ms)), limit)?;
        let candidate = |(entry, token): (Vec<u8>, Vec<u8>)| {
            let (indexed_at_ms, pair) = keys::split_timed(&entry)?;
            let (namespace, name) = keys::split_pair(pair)?;
            let namespace = namespace.to_owned();
            let name = name.to_owned();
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
