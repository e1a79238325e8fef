//! The recorded responses to requests with an `Idempotency-Key`.

use super::context::{Context, take_due};
use super::limits::SWEEP_RECORDS_MAX;
use super::outcome::Outcome;
use bincode::{Decode, Encode};
use easy_ext::ext;
use holdfast_keys::IDEMPOTENCY_KEEP_MS;
use holdfast_tables::codec::OneVersion;
use holdfast_tables::{ReadState, StateError, Table, View, count_down, row_keys};

/// Identifies a request, so that a retry gets the recorded outcome.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Idempotency {
    pub key: String,
    /// The digest of method, path and body. A different request under the same key is refused.
    pub body_digest: [u8; 16],
}

impl OneVersion for IdempotencyRecord {}

/// `idempotency/{key}`: the recorded outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct IdempotencyRecord {
    pub body_digest: [u8; 16],
    pub expires_at_ms: u64,
    pub index: u64,
    pub outcome: Outcome,
}

#[ext(IdempotencyReads)]
pub impl<R: ReadState> View<R> {
    fn idempotency(&self, key: &str) -> Result<Option<IdempotencyRecord>, StateError> {
        self.read(Table::Idempotency, key.as_bytes())
    }
}

pub(crate) fn forget_response(cx: &mut Context, key: &str) -> Result<(), StateError> {
    let Some(record) = cx.view().idempotency(key)? else { return Ok(()) };
    cx.txn.delete(Table::IdempotencyExpiry, row_keys::timed(record.expires_at_ms, key.as_bytes()));
    cx.txn.delete(Table::Idempotency, key.as_bytes().to_vec());
    count_down(&mut cx.progress.idempotency_records, "idempotency records")
}

pub(crate) fn remember_response(
    cx: &mut Context,
    key: &str,
    body_digest: [u8; 16],
    outcome: &Outcome,
) -> Result<(), StateError> {
    let name = key.as_bytes();
    forget_response(cx, key)?;
    cx.progress.idempotency_records += 1;
    let expires_at_ms = cx.now_ms.saturating_add(IDEMPOTENCY_KEEP_MS);
    let record =
        IdempotencyRecord { body_digest, expires_at_ms, index: cx.at.index, outcome: outcome.clone() };
    cx.txn.put(Table::IdempotencyExpiry, row_keys::timed(expires_at_ms, name), Vec::new());
    cx.put(Table::Idempotency, name, &record);
    Ok(())
}

pub(crate) fn sweep_idempotency(cx: &mut Context) -> Result<(), StateError> {
    for key in take_due(cx, Table::IdempotencyExpiry, cx.now_ms, SWEEP_RECORDS_MAX)? {
        cx.txn.delete(Table::Idempotency, key.into_bytes());
        count_down(&mut cx.progress.idempotency_records, "idempotency records")?;
    }
    Ok(())
}

/// Returns the row key for an `Idempotency-Key` in a namespace. Neither argument contains `\0`.
pub(crate) fn record_name(namespace: &str, key: &str) -> String {
    if namespace.is_empty() { key.to_owned() } else { format!("{namespace}\0{key}") }
}
