//! Makes requests with an `Idempotency-Key` safe to retry (invariant 8), by recording the outcome atomically
//! with the command's writes. The outcome of [`Command::Lock`] is replayed only while its token holds the
//! key, because a program starts work on receiving it (invariant 1).

use super::command::Command;
use super::dispatch::dispatch;
use crate::alarms::AlarmCommand;
use crate::backends::BackendReads;
use crate::entry::{
    Context, IDEMPOTENCY_RECORDS_MAX, Idempotency, IdempotencyReads, IdempotencyRecord, Outcome, Refusal,
    record_name, remember_response,
};
use crate::starts::Starter;
use easy_ext::ext;
use holdfast_keys::Lock;
use holdfast_tables::old_levels::{FORMAT_LEVEL_CLAIMS, FORMAT_LEVEL_TENANTS};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyConfig;

#[ext(ReplayReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the row key of a request's idempotency record at `level`, and the possibly expired record.
    ///
    /// From format level 2 on, tenants' commands have separate `Idempotency-Key`s per namespace. The state
    /// machine decides this, because the proposer may not know yet that the level was raised.
    fn recorded(
        &self,
        command: &Command,
        Idempotency { key, body_digest }: &Idempotency,
        level: u32,
    ) -> Result<(String, Option<IdempotencyRecord>), StateError> {
        let name = match command {
            _ if level < FORMAT_LEVEL_TENANTS => None,
            // Key the record by `issuer` too: the request revokes only tokens that this access token issued.
            Command::RevokeKeyTokens { namespace, issuer: Some(issuer), .. } => {
                let name = format!("{namespace}\0{key}\0{issuer}");
                return self.idempotency(&name).map(|record| (name, record));
            }
            Command::Terminate { backend_id, .. } => {
                self.backend(backend_id)?.map(|backend| record_name(&backend.key.namespace, key))
            }
            Command::Alarm(
                AlarmCommand::Wake { key: KeyConfig { namespace, .. }, .. }
                | AlarmCommand::Cancel { namespace, .. },
            ) => Some(record_name(namespace, key)),
            _ => command.acquired_key().map(|of| record_name(&of.namespace, key)),
        };
        let name = name.unwrap_or_else(|| key.clone());
        let mut record = self.idempotency(&name)?;
        if record.is_none() && name != *key {
            // Fall back to the same request's record from format level 1, whose row key has no namespace.
            record = self.idempotency(key)?.filter(|record| record.body_digest == *body_digest);
        }
        Ok((name, record))
    }
}

/// Applies `command` and records its outcome, or replays the outcome recorded for its idempotency key.
pub(super) fn run_once(
    cx: &mut Context,
    idempotency: &Idempotency,
    command: &Command,
) -> Result<Outcome, StateError> {
    let refused = |refusal| Ok(Outcome::Refused(refusal));
    let (name, known) = cx.view().recorded(command, idempotency, cx.format_level)?;
    let is_full = known.is_none() && cx.progress.idempotency_records >= IDEMPOTENCY_RECORDS_MAX;
    if let Some(record) = known.filter(|record| record.expires_at_ms > cx.now_ms) {
        if record.body_digest != idempotency.body_digest {
            return refused(Refusal::IdempotencyMismatch);
        }
        if !is_still_held(cx, command, &record.outcome)? {
            return refused(Refusal::NotHolder);
        }
        cx.replayed = true;
        return Ok(record.outcome);
    }
    // Always record these outcomes, or a retry would start a second backend or conflict with its own lock.
    let needs_record = matches!(command, Command::Lock(_))
        || matches!(command, Command::Start(start) if start.by == Starter::Connect { is_generated: true })
        || matches!(command, Command::Acquire(acquire) if acquire.is_generated);
    if is_full && needs_record && cx.format_level < FORMAT_LEVEL_CLAIMS {
        return refused(Refusal::Full("the number of remembered Idempotency-Keys".to_owned()));
    }
    let outcome = dispatch(cx, command)?;
    // Do not record a refusal or `Leaving` (the key's backend is ending): a retry's outcome may differ.
    if (needs_record || !is_full) && !matches!(outcome, Outcome::Refused(_) | Outcome::Leaving(_)) {
        remember_response(cx, &name, idempotency.body_digest, &outcome)?;
    }
    Ok(outcome)
}

/// Returns false if `recorded` grants a lock that has since been lost, and so must not be replayed.
fn is_still_held(cx: &Context, command: &Command, recorded: &Outcome) -> Result<bool, StateError> {
    let (Some(Lock { key, .. }), Outcome::Locked { token, .. }) = (command.lock(), recorded) else {
        return Ok(true);
    };
    Ok(cx.view().held_key(key, cx.now_ms)?.is_some_and(|held| held.token == *token))
}
