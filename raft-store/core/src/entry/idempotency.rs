//! The recorded responses to requests with an `Idempotency-Key`.

use super::applier::{Applier, count_down};
use super::limits::SWEEP_RECORDS_MAX;
use super::outcome::Outcome;
use crate::keys::IDEMPOTENCY_KEEP_MS;
use crate::tables::codec::OneVersion;
use crate::tables::{ReadState, StateError, Table, View, row_keys};
use bincode::{Decode, Encode};

/// Makes a request safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Idempotency {
    /// The caller's `Idempotency-Key`.
    pub key: String,
    /// Digest of method, path and body. Another request under the same key is refused.
    pub body_digest: [u8; 16],
}

impl OneVersion for IdempotencyRecord {}

/// `idempotency/{key}`: a recorded answer.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct IdempotencyRecord {
    /// Digest of the request.
    pub body_digest: [u8; 16],
    pub expires_at_ms: u64,
    /// Log index of the entry that recorded it.
    pub index: u64,
    pub outcome: Outcome,
}

impl<R: ReadState> View<R> {
    pub fn idempotency(&self, key: &str) -> Result<Option<IdempotencyRecord>, StateError> {
        self.read(Table::Idempotency, key.as_bytes())
    }
}

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn forget(&mut self, key: &str) -> Result<(), StateError> {
        let Some(record) = self.view().idempotency(key)? else { return Ok(()) };
        self.txn.delete(Table::IdempotencyExpiry, row_keys::timed(record.expires_at_ms, key.as_bytes()));
        self.txn.delete(Table::Idempotency, key.as_bytes().to_vec());
        count_down(&mut self.progress.idempotency_records, "idempotency records")
    }

    pub(crate) fn remember(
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
        self.txn.put(Table::IdempotencyExpiry, row_keys::timed(expires_at_ms, name), Vec::new());
        self.txn.put(Table::Idempotency, name.to_vec(), self.encode(&record));
        Ok(())
    }

    pub(crate) fn sweep_idempotency(&mut self) -> Result<(), StateError> {
        for key in self.take_due(Table::IdempotencyExpiry, self.now_ms, SWEEP_RECORDS_MAX)? {
            self.txn.delete(Table::Idempotency, key.into_bytes());
            count_down(&mut self.progress.idempotency_records, "idempotency records")?;
        }
        Ok(())
    }
}

/// The name of the idempotency record for a key of a namespace. Neither contains `\0`.
pub(crate) fn record_name(namespace: &str, key: &str) -> String {
    if namespace.is_empty() { key.to_owned() } else { format!("{namespace}\0{key}") }
}
