//! Revoking the key URLs and connection tokens of a key.

use super::step::{Step, count_down};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{KEY_REVOCATION_KEEP_MS, KEY_REVOCATIONS_MAX, SWEEP_RECORDS_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::KeyRevocation;

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn revoke_key_tokens(
        &mut self,
        namespace: &str,
        name: &str,
        user: Option<&str>,
    ) -> Result<Outcome, StateError> {
        let row = keys::key_revocation(namespace, name, user);
        if let Some(earlier) = self.view().key_revocation(&row)? {
            self.txn.delete(Table::KeyRevocationEnds, keys::timed(earlier.forget_at_ms, &row));
        } else {
            let mut counts = self.view().template_counts()?;
            if counts.key_revocations >= KEY_REVOCATIONS_MAX {
                let what = format!("the number of revocations in 31 days ({KEY_REVOCATIONS_MAX})");
                return Ok(Outcome::Refused(Refusal::Full(what)));
            }
            counts.key_revocations += 1;
            self.put_counts(&counts);
        }
        self.put_key_revocation(row, self.at.index);
        Ok(Outcome::Updated(true))
    }

    fn put_key_revocation(&mut self, row: Vec<u8>, index: u64) {
        let forget_at_ms = self.now_ms.saturating_add(KEY_REVOCATION_KEEP_MS);
        self.txn.put(Table::KeyRevocationEnds, keys::timed(forget_at_ms, &row), Vec::new());
        self.txn.put(Table::KeyRevocations, row, self.encode(&KeyRevocation { index, forget_at_ms }));
    }

    pub(super) fn sweep_key_revocations(&mut self) -> Result<(), StateError> {
        for row in self.take_due(Table::KeyRevocationEnds, self.now_ms, SWEEP_RECORDS_MAX)? {
            let mut parts = row.split('\0');
            let (Some(namespace), Some(name), Some(revocation)) =
                (parts.next(), parts.next(), self.view().key_revocation(row.as_bytes())?)
            else {
                return Err(damaged("an entry of key_revocation_ends"));
            };
            // A connection token can be valid for a year, but not for longer than its backend runs.
            if self.view().key_row(namespace, name)?.is_some_and(|key| key.token < revocation.index) {
                self.put_key_revocation(row.into_bytes(), revocation.index);
            } else {
                let mut counts = self.view().template_counts()?;
                count_down(&mut counts.key_revocations, "revocations of keys")?;
                self.put_counts(&counts);
                self.txn.delete(Table::KeyRevocations, row.into_bytes());
            }
        }
        Ok(())
    }
}
