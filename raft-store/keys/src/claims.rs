//! Makes acquiring a lock idempotent and revocable with a *claim*: a request id that is stored with the key.
//!
//! All attempts of a request carry the same claim. The first one applied acquires the key. A later one gets
//! the same token, but its controller renews the key before it responds. So until the first renewal, only the
//! first attempt can have sent the token to the client. If it did not, no client works under the lock, and
//! the key can be freed at once without risking two holders (invariant 1).

use crate::commands::{Lock, Withdrawal};
use crate::context::EntryContext;
use crate::locks::grant_if_free;
use crate::outcome::{Grant, KeyRefusal, KeyResult};
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::record::{Claim, KeyHolder, KeyRecord};
use crate::release::free_key;
use holdfast_tables::StateError;
use holdfast_types::KeyName;

/// Acquires a lock like [`crate::acquire_lock`], but a retry with the same claim `id` gets the same token.
pub fn claim_lock(
    cx: &mut EntryContext<impl Platform>,
    lock: &Lock,
    id: u128,
    attempt: u64,
) -> KeyResult<Grant> {
    let held = cx.view().key(lock.key.as_name())?;
    let Some(&KeyRecord { token, holder: KeyHolder::Program { expiry_ms, .. }, .. }) =
        held.as_ref().filter(|key| key.is_claimed_by(id, cx.now_ms))
    else {
        return grant_if_free(cx, lock, held, Some(Claim { id, only_attempt: Some(attempt) }));
    };
    cx.replayed = true;
    Ok(match cx.cluster()?.lock_lease(Some(expiry_ms), cx.format_level) {
        Ok(lease) => Ok(Grant { token, lease }),
        Err(error) => Err(KeyRefusal::Lease(error.to_string())),
    })
}

/// Frees a lock whose fencing token no client has received, and returns whether it did. If `what` cancels a
/// whole request (`Withdrawal::Claim`), the caller must refuse later retries of that request.
pub fn withdraw(
    cx: &mut EntryContext<impl Platform>,
    name: KeyName,
    what: &Withdrawal,
) -> Result<bool, StateError> {
    let is_meant = |claim: Claim| match what {
        Withdrawal::Attempt { attempt, .. } => claim.only_attempt == Some(*attempt),
        Withdrawal::Claim(id) => claim.id == *id,
    };
    let held = cx.view().key(name)?.filter(|key| key.claim.is_some_and(is_meant));
    let Some(key) = held else { return Ok(false) };
    free_key(cx, name, &key)?;
    Ok(true)
}
