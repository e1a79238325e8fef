//! Renewing keys, and preventing it.

use super::step::Step;
use crate::codec::{decode, decode_first};
use crate::command::{Renew, RenewKey};
use crate::kv::{PREFETCH_ROWS, ReadState, StateError, Table, keys};
use crate::outcome::{Outcome, Refusal, RenewOutcome};
use crate::records::{BackendHead, KeyRecord, Presence};
use holdfast_planted::{Bug, planted};
use holdfast_types::LeaseConfig;

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn renew(&mut self, renew: &Renew) -> Result<Outcome, StateError> {
        let lease = self.cluster()?.lease;
        let mut outcomes = Vec::with_capacity(renew.keys.len());
        // With many keys held, most of the time goes into waiting for memory. So several rows are asked for at once.
        for items in renew.keys.chunks(PREFETCH_ROWS) {
            self.txn.prefetch(Table::Backends, &mut items.iter().map(|item| item.backend_id.as_bytes()));
            let pairs = items.iter().map(|item| self.key_to_renew(renew.drone_id, &item.backend_id));
            let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
            self.txn.prefetch(Table::Keys, &mut pairs.iter().flatten().map(Vec::as_slice));
            for (item, pair) in items.iter().zip(pairs) {
                outcomes.push(match pair {
                    Ok(pair) => self.renew_one(pair, item, &lease)?,
                    Err(refused) => refused,
                });
            }
        }
        Ok(Outcome::Renewed(outcomes))
    }

    /// Where a backend's key is in `keys`, or why this drone can't renew it. A backend that is ending still renews its key,
    /// which it needs until none of its processes is left. One that its drone did not list does not.
    fn key_to_renew(&self, drone_id: i32, id: &str) -> Result<Result<Vec<u8>, RenewOutcome>, StateError> {
        let Some(row) = self.txn.backend_head(id.as_bytes())? else { return Ok(Err(RenewOutcome::Unknown)) };
        let (head, _) = decode_first::<BackendHead<'_>>(&row)?;
        if head.drone_id != drone_id || head.presence == Presence::Leaving {
            return Ok(Err(RenewOutcome::NotHolder));
        }
        Ok(Ok(keys::pair(head.namespace, head.name)))
    }

    /// Keeps invariant 4.
    fn renew_one(
        &mut self,
        pair: Vec<u8>,
        item: &RenewKey,
        lease: &LeaseConfig,
    ) -> Result<RenewOutcome, StateError> {
        let Some(row) = self.txn.get(Table::Keys, &pair)? else { return Ok(RenewOutcome::NotHolder) };
        let key: KeyRecord = decode(&row)?;
        let is_holder =
            key.backend_id() == Some(&item.backend_id) && item.token.is_none_or(|token| token == key.token);
        let may_renew = is_holder || planted(Bug::RenewalIgnoresHolder);
        let is_held = key.expires_at_ms > self.now_ms || planted(Bug::RenewalRevivesKeys);
        if !may_renew || !is_held {
            return Ok(RenewOutcome::NotHolder);
        }
        if !key.allow_renew && !planted(Bug::RenewalIgnoresPrevention) {
            return Ok(RenewOutcome::Prevented);
        }
        let late_after_ms = lease.renew_ms.midpoint(lease.soft_terminate_ms);
        if key.expires_at_ms.saturating_sub(self.now_ms) < lease.expiry_ms.saturating_sub(late_after_ms) {
            self.tally.late_renewals += 1;
        }
        self.extend_key(pair, key, lease.expiry_ms);
        Ok(RenewOutcome::Renewed)
    }

    pub(super) fn set_allow_renew(
        &mut self,
        namespace: &str,
        name: &str,
        allow: bool,
    ) -> Result<Outcome, StateError> {
        let Some(mut key) = self.view().key(namespace, name)? else {
            return Ok(Outcome::Refused(Refusal::NoSuchKey));
        };
        let changed = key.allow_renew != allow;
        if changed {
            key.allow_renew = allow;
            self.put_key(namespace, name, &key);
        }
        Ok(Outcome::Updated(changed))
    }
}
