//! Claims make a lock's acquisition safe to retry and to withdraw, and leave nothing once the key is free.
//!
//! All attempts of one request carry the same claim. The first to be applied acquires the key, and the others get its token again
//! as a *replay*. A controller renews the key before it responds to a replay. So until the first renewal only the acquiring
//! attempt can have handed out the token, and if that attempt did not, the key can be freed at once (invariant 1).

use super::commands::{Lock, Withdrawal};
use super::index::put_key;
use super::limits::IDEMPOTENCY_RECORDS_MAX;
use super::locks::acquire_lock;
use super::reads::KeyReads;
use super::record::{Claim, KeyHolder, KeyRecord};
use super::release::free_key;
use crate::entry::{
    Applier, IdempotencyReads, Outcome, Refusal, forget_response, record_name, remember_response,
};
use crate::tables::StateError;
use holdfast_types::KeyConfig;

/// The idempotency record that marks a claim as withdrawn. No caller's `Idempotency-Key` contains a space.
fn tombstone(claim: u128) -> String {
    format!("claim {claim:x}")
}

pub(crate) fn claim_lock(
    cx: &mut Applier,
    lock: &Lock,
    id: u128,
    attempt: u64,
) -> Result<Outcome, StateError> {
    if cx.progress.idempotency_records > 0 && cx.view().idempotency(&tombstone(id))?.is_some() {
        return Ok(Outcome::Refused(Refusal::NotHolder));
    }
    let held = cx.view().key(&lock.key.namespace, &lock.key.name)?;
    let Some(KeyRecord { token, holder: KeyHolder::Program { expiry_ms, .. }, .. }) =
        held.filter(|key| key.is_claimed_by(id, cx.now_ms))
    else {
        return acquire_lock(cx, lock, Some(Claim { id, only_attempt: Some(attempt) }));
    };
    cx.replayed = true;
    Ok(match cx.cluster()?.lock_lease(Some(expiry_ms), cx.format_level) {
        Ok(lease) => Outcome::Locked { token, lease },
        Err(error) => Outcome::Refused(Refusal::Lease(error.to_string())),
    })
}

pub(crate) fn claim_managed(
    cx: &mut Applier,
    lock: &Lock,
    id: u128,
    attempt: u64,
) -> Result<Outcome, StateError> {
    let outcome = claim_lock(cx, lock, id, attempt)?;
    let KeyConfig { namespace, name, .. } = &lock.key;
    // A replay marks the key too, since the first attempt may have come before the level was raised.
    if matches!(outcome, Outcome::Locked { .. })
        && let Some(key) = cx.view().key_row(namespace, name)?
    {
        put_key(cx, namespace, name, &KeyRecord { is_managed: true, ..key });
    }
    Ok(outcome)
}

/// Answers whether it freed the key.
pub(crate) fn withdraw(
    cx: &mut Applier,
    namespace: &str,
    name: &str,
    what: &Withdrawal,
) -> Result<Outcome, StateError> {
    let is_meant = |claim: Claim| match what {
        Withdrawal::Attempt { attempt, .. } => claim.only_attempt == Some(*attempt),
        Withdrawal::Claim(id) => claim.id == *id,
    };
    let held = cx.view().key(namespace, name)?.filter(|key| key.claim.is_some_and(is_meant));
    if let Some(key) = &held {
        free_key(cx, namespace, name, key, None)?;
    }
    match what {
        // A retry then acquires the key afresh, instead of being told that it has lost it.
        Withdrawal::Attempt { recorded_as: Some(record), .. } if held.is_some() => {
            forget_response(cx, &record_name(namespace, record))?
        }
        // An attempt may still be on its way, or wait behind a proxy that hides the closed connection.
        Withdrawal::Claim(id) if cx.progress.idempotency_records < IDEMPOTENCY_RECORDS_MAX => {
            remember_response(cx, &tombstone(*id), [0; 16], &Outcome::Done)?;
        }
        _ => {}
    }
    Ok(Outcome::Updated(held.is_some()))
}
