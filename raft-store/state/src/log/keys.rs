//! Applies the key commands that combine several rules of `holdfast_keys` and of this crate.

use crate::drones::BATCH_ITEMS_MAX;
use crate::entry::{
    Changed, CommandResult, Context, IDEMPOTENCY_RECORDS_MAX, IdempotencyReads, Outcome, Refusal, Stale,
    WasHeld, check_size, forget_response, record_name, remember_response,
};
use crate::kept::suspend;
use holdfast_keys::{
    Grant, KeyReads, Lock, LockClient, RenewMode, RenewOutcome, RenewRound, RenewStep, Renewer, Withdrawal,
    claim_lock, mark_managed, renew_keys, renew_round, set_allow_renew, withdraw,
};
use holdfast_tables::StateError;
use holdfast_types::KeyName;

/// Returns the idempotency key that marks lock request `claim` as withdrawn. It contains a space, so it
/// cannot clash with a caller's key.
fn tombstone(claim: u128) -> String {
    format!("claim {claim:x}")
}

pub(super) fn apply_claim(cx: &mut Context, lock: &Lock, id: u128, attempt: u64) -> CommandResult<Grant> {
    if cx.progress.idempotency_records > 0 && cx.view().idempotency(&tombstone(id))?.is_some() {
        return Err(Refusal::NotHolder.into());
    }
    Ok(claim_lock(cx, lock, id, attempt)??)
}

pub(super) fn apply_managed_claim(
    cx: &mut Context,
    lock: &Lock,
    id: u128,
    attempt: u64,
) -> CommandResult<Grant> {
    let grant = apply_claim(cx, lock, id, attempt)?;
    // Mark the lock as one that its program releases itself, and that operators should not release. Do so on
    // a retry too, since the first attempt may predate the format level that stores the mark.
    mark_managed(cx, lock.key.as_name())?;
    Ok(grant)
}

pub(super) fn apply_withdrawal(
    cx: &mut Context,
    key: KeyName,
    what: &Withdrawal,
) -> Result<WasHeld, StateError> {
    let is_freed = withdraw(cx, key, what)?;
    match what {
        // Delete the stored response, so that a retry acquires the key again. Otherwise the retry would find
        // a grant whose lock is no longer held, and be refused.
        Withdrawal::Attempt { recorded_as: Some(record), .. } if is_freed => {
            forget_response(cx, &record_name(key.namespace, record))?
        }
        // Record that the client gave up this lock request, so that any attempt of it that is still in
        // flight, or queued in a proxy, is refused.
        Withdrawal::Claim(id) if cx.progress.idempotency_records < IDEMPOTENCY_RECORDS_MAX => {
            remember_response(cx, &tombstone(*id), [0; 16], &Outcome::Done)?;
        }
        _ => {}
    }
    Ok(WasHeld(is_freed))
}

pub(super) fn apply_round(
    cx: &mut Context,
    renewer: Renewer,
    round: &RenewRound,
) -> Result<Result<Vec<RenewOutcome>, Stale>, StateError> {
    Ok(renew_round(cx, renewer, round)?.map(|all| vec![all]).ok_or(Stale))
}

pub(super) fn renew_locks(
    cx: &mut Context,
    client: &LockClient,
    steps: &[RenewStep],
) -> CommandResult<Vec<Outcome>> {
    let items = steps.iter().map(RenewStep::items).sum();
    check_size(items, BATCH_ITEMS_MAX, "the number of items in one entry")?;
    let outcomes = steps.iter().map(|step| match step {
        RenewStep::Round(round) => apply_round(cx, client.into(), round).map(Outcome::from),
        RenewStep::ByName(keys) => {
            renew_keys(cx, client.into(), keys, RenewMode::JoinRounds).map(Outcome::from)
        }
    });
    Ok(outcomes.collect::<Result<_, StateError>>()?)
}

/// Allows or prevents a key's renewal. Also resumes or suspends its starts, even if the key is free.
pub(super) fn apply_allow_renew(cx: &mut Context, name: KeyName, allow: bool) -> CommandResult<Changed> {
    let held = cx.view().key(name)?;
    let suspension = suspend(cx, name, held.as_ref(), !allow)?;
    let Some(key) = held else { return suspension.ok_or(Refusal::NoSuchKey.into()) };
    let is_change = set_allow_renew(cx, name, key, allow)?;
    Ok(Changed(is_change || matches!(suspension, Some(Changed(true)))))
}
