//! Requests with an `Idempotency-Key` can be repeated safely (invariant 8): the answer is recorded in the same step as what it
//! tells of. The answer to [`Command::Lock`] is repeated only while the key is held under its token, because a program begins its
//! work with it (invariant 1).

use super::applier::{Applier, count_down};
use crate::codec::FORMAT_LEVEL_CLAIMS;
use crate::command::{Command, Idempotency, Starter};
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::{IDEMPOTENCY_KEEP_MS, IDEMPOTENCY_RECORDS_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::IdempotencyRecord;
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Runs a command unless an answer is recorded under its key.
    pub(super) fn run_once(
        &mut self,
        idempotency: &Idempotency,
        command: &Command,
    ) -> Result<Outcome, StateError> {
        let refused = |refusal| Ok(Outcome::Refused(refusal));
        let (name, known) = self.view().recorded(command, idempotency, self.format_level)?;
        let is_full = known.is_none() && self.progress.idempotency_records >= IDEMPOTENCY_RECORDS_MAX;
        if let Some(record) = known.filter(|record| record.expires_at_ms > self.now_ms) {
            if record.body_digest != idempotency.body_digest {
                return refused(Refusal::IdempotencyMismatch);
            }
            if !self.is_still_held(command, &record.outcome)? && !planted(Bug::LostLockIsReplayed) {
                return refused(Refusal::NotHolder);
            }
            self.replayed = true;
            return Ok(record.outcome);
        }
        // Repeating one of these would start another backend, or find the key held by the caller itself.
        let needs_record = matches!(command, Command::Lock(_))
            || matches!(command, Command::Start(start) if start.by == Starter::Connect { is_generated: true })
            || matches!(command, Command::Acquire(acquire) if acquire.is_generated);
        if is_full && needs_record && self.format_level < FORMAT_LEVEL_CLAIMS {
            return refused(Refusal::Full("the number of remembered Idempotency-Keys".to_owned()));
        }
        let outcome = self.run(command)?;
        // A request that was refused or has to wait may get another answer when it is repeated.
        if (needs_record || !is_full) && !matches!(outcome, Outcome::Refused(_) | Outcome::Leaving(_)) {
            self.remember(&name, idempotency.body_digest, &outcome)?;
        }
        Ok(outcome)
    }

    pub(super) fn forget(&mut self, key: &str) -> Result<(), StateError> {
        let Some(record) = self.view().idempotency(key)? else { return Ok(()) };
        self.txn.delete(Table::IdempotencyExpiry, keys::timed(record.expires_at_ms, key.as_bytes()));
        self.txn.delete(Table::Idempotency, key.as_bytes().to_vec());
        count_down(&mut self.progress.idempotency_records, "idempotency records")
    }

    pub(super) fn remember(
        &mut self,
        key: &str,
        body_digest: [u8; 16],
        outcome: &Outcome,
    ) -> Result<(), StateError> {
        let name = key.as_bytes();
        self.forget(key)?;
        self.progress.idempotency_records += 1;
        let expires_at_ms = self.now_ms.saturating_add(IDEMPOTENCY_KEEP_MS);
        let record =
            IdempotencyRecord { body_digest, expires_at_ms, index: self.at.index, outcome: outcome.clone() };
        self.txn.put(Table::IdempotencyExpiry, keys::timed(expires_at_ms, name), Vec::new());
        self.txn.put(Table::Idempotency, name.to_vec(), self.encode(&record));
        Ok(())
    }
}
