//! Renewing keys, and preventing it.

use super::step::Step;
use crate::command::{Renew, RenewKey};
use crate::kv::{ReadState, StateError, keys};
use crate::limits::LEASES_PER_PAGE_MAX;
use crate::outcome::{Outcome, Refusal, RenewOutcome, RenewedKey};
use crate::records::{KeyHolder, KeyRecord, LeasePage, PagedLease, Presence, Renewable};
use holdfast_types::LeaseConfig;
use holdfast_types::planted::{Bug, planted};

fn renewed(own_ttl_ms: Option<u64>) -> RenewOutcome {
    own_ttl_ms.map_or(RenewOutcome::Renewed, RenewOutcome::RenewedFor)
}

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    /// Reads and writes each of the drone's pages once at most.
    pub(super) fn renew(&mut self, Renew { drone_id, keys: items }: &Renew) -> Result<Outcome, StateError> {
        let formed = self.cluster()?.lease;
        let mut outcomes = vec![RenewOutcome::Unknown; items.len()];
        let mut by_page: Vec<_> =
            items.iter().map(|item| keys::page_number(&item.backend_id)).zip(0..).collect();
        by_page.sort_unstable();
        for of_page in by_page.chunk_by(|a, b| a.0 == b.0) {
            let place = keys::numbered_page(*drone_id, of_page[0].0);
            let stored = self.view().lease_page(&place)?;
            let (is_new, mut page) = (stored.is_none(), stored.unwrap_or_default());
            for &(_, at) in of_page {
                let item = &items[at];
                outcomes[at] = match page.find(&item.backend_id).map(|found| &mut page.leases[found]) {
                    Ok(paged @ PagedLease { renewable: Renewable::Yes, .. }) => {
                        self.renew_paged(paged, item, &formed, None)
                    }
                    Ok(paged @ &mut PagedLease { renewable: Renewable::For(ttl_ms), .. }) => {
                        self.renew_paged(paged, item, &formed, Some(ttl_ms))
                    }
                    _ => self.renew_by_records(*drone_id, (&mut page, is_new), item, &formed)?,
                };
            }
            if of_page.iter().any(|&(_, at)| outcomes[at].granted(&formed).is_some()) {
                let first_ms = page.leases.iter().map(|lease| lease.expires_at_ms).min();
                let is_unfiled =
                    |first_ms: &u64| is_new || page.filed_at_ms.is_some_and(|at_ms| *first_ms < at_ms);
                if let Some(first_ms) = first_ms.filter(is_unfiled) {
                    self.file_page(&place, &mut page, first_ms);
                }
                self.put_page(place, &page);
            }
        }
        Ok(Outcome::Renewed(outcomes))
    }

    /// Whether a renewal names the token of a key that has not expired. With its callers it keeps invariant 4.
    fn is_held_by(&self, item: &RenewKey, token: u64, expires_at_ms: u64) -> bool {
        (item.token.is_none_or(|named| named == token) || planted(Bug::RenewalIgnoresHolder))
            && (expires_at_ms > self.now_ms || planted(Bug::RenewalRevivesKeys))
    }

    fn count_if_late(&mut self, expires_at_ms: u64, lease: &LeaseConfig) {
        let late_after_ms = lease.renew_ms.midpoint(lease.soft_terminate_ms);
        if expires_at_ms.saturating_sub(self.now_ms) < lease.expiry_ms.saturating_sub(late_after_ms) {
            self.tally.late_renewals += 1;
        }
    }

    /// Renews a key whose records are known to allow it.
    fn renew_paged(
        &mut self,
        paged: &mut PagedLease,
        item: &RenewKey,
        formed: &LeaseConfig,
        own_ttl_ms: Option<u64>,
    ) -> RenewOutcome {
        let lease = &formed.or_ttl(own_ttl_ms);
        if !self.is_held_by(item, paged.token, paged.expires_at_ms) {
            return RenewOutcome::NotHolder;
        }
        self.count_if_late(paged.expires_at_ms, lease);
        paged.expires_at_ms = paged.expires_at_ms.max(self.now_ms.saturating_add(lease.expiry_ms));
        paged.renewable = own_ttl_ms.map_or(Renewable::Yes, Renewable::For);
        self.tell_renewal(
            || RenewedKey::OfBackend(item.backend_id.clone()),
            paged.token,
            paged.expires_at_ms,
        );
        renewed(own_ttl_ms)
    }

    /// Decides by the records of backend and key, and moves the expiry into `page` if it has room. `page` is newer than its row.
    ///
    /// A backend that is ending still renews its key, which it needs until none of its processes is left. One that its drone did
    /// not list does not.
    fn renew_by_records(
        &mut self,
        drone_id: i32,
        (page, is_new): (&mut LeasePage, bool),
        item: &RenewKey,
        formed: &LeaseConfig,
    ) -> Result<RenewOutcome, StateError> {
        let id = &item.backend_id;
        let Some(backend) = self.view().backend(id)? else { return Ok(RenewOutcome::Unknown) };
        if backend.drone.id != drone_id || backend.drone.presence == Presence::Leaving {
            return Ok(RenewOutcome::NotHolder);
        }
        let (namespace, name) = (&backend.key.namespace, &backend.key.name);
        let Some(key) = self.view().key_row(namespace, name)? else { return Ok(RenewOutcome::NotHolder) };
        let found = page.find(id);
        let expires_at_ms = found.map_or(key.expires_at_ms, |at| page.leases[at].expires_at_ms);
        let is_holder = key.backend_id() == Some(id) || planted(Bug::RenewalIgnoresHolder);
        if !is_holder || !self.is_held_by(item, key.token, expires_at_ms) {
            return Ok(RenewOutcome::NotHolder);
        }
        if !key.allow_renew && !planted(Bug::RenewalIgnoresPrevention) {
            return Ok(RenewOutcome::Prevented);
        }
        let can_be_filed = backend.ttl_ms.is_none() || is_new || page.filed_at_ms.is_some();
        let at = match found {
            Ok(at) => at,
            Err(_) if page.leases.len() >= LEASES_PER_PAGE_MAX || !can_be_filed => {
                let lease = formed.or_ttl(backend.ttl_ms);
                self.count_if_late(expires_at_ms, &lease);
                self.extend_key(namespace, name, key, lease.expiry_ms);
                return Ok(renewed(backend.ttl_ms));
            }
            Err(at) => {
                let paged = PagedLease {
                    backend_id: id.as_str().into(),
                    token: key.token,
                    expires_at_ms,
                    renewable: Renewable::InDoubt,
                };
                page.leases.insert(at, paged);
                self.unfile_key(namespace, name, &key)?;
                self.put_key(namespace, name, &KeyRecord { indexed_at_ms: KeyRecord::PAGED, ..key });
                at
            }
        };
        Ok(self.renew_paged(&mut page.leases[at], item, formed, backend.ttl_ms))
    }

    pub(super) fn set_allow_renew(
        &mut self,
        namespace: &str,
        name: &str,
        allow: bool,
    ) -> Result<Outcome, StateError> {
        let held = self.view().key(namespace, name)?;
        let suspension = self.suspend(namespace, name, held.as_ref(), !allow)?;
        let Some(mut key) = held.filter(|_| !matches!(suspension, Some(Outcome::Refused(_)))) else {
            return Ok(suspension.unwrap_or(Outcome::Refused(Refusal::NoSuchKey)));
        };
        let changed = key.allow_renew != allow;
        if changed {
            key.allow_renew = allow;
            self.put_key(namespace, name, &key);
            if let KeyHolder::Backend { id, drone_id } = &key.holder {
                self.doubt_renewals(*drone_id, id)?;
            }
        }
        Ok(Outcome::Updated(changed || suspension == Some(Outcome::Updated(true))))
    }
}
