//! Locks: keys that programs hold without a drone.
//!
//! Locks share names, tokens, expiry and sweeps with the keys of backends. A program counts its deadlines
//! from when it sent the request, and must stop its own work before the key expires.

use crate::acquire::{acquisition_blocker, hold};
use crate::commands::{Lock, LockToken};
use crate::context::EntryContext;
use crate::events::LockEnd;
use crate::index::{extend_key, put_key, tell_renewal};
use crate::limits::KEYS_HELD_FOR_LOCK_MAX;
use crate::outcome::{Grant, KeyRefusal, KeyResult, RenewedKey};
use crate::pages::change_lease;
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::record::{Claim, KeyHolder, KeyRecord};
use crate::release::{free_key, release_as};
use crate::renew::put_renewability;
use holdfast_tables::StateError;
use holdfast_types::KeyName;

/// Acquires a free key. Refuses a held key even to its holder, since a name does not prove who is asking.
pub fn acquire_lock(cx: &mut EntryContext<impl Platform>, lock: &Lock) -> KeyResult<Grant> {
    let held = cx.view().key(lock.key.as_name())?;
    grant_if_free(cx, lock, held, None)
}

/// Grants the lock if the key is free. `held` is the key's current record, which may have expired.
pub(crate) fn grant_if_free<P: Platform>(
    cx: &mut EntryContext<P>,
    Lock { key, holder, expiry_ms }: &Lock,
    mut held: Option<KeyRecord>,
    claim: Option<Claim>,
) -> KeyResult<Grant> {
    if let Some(record) = held.take_if(|record| record.expires_at_ms > cx.now_ms) {
        let (KeyHolder::Backend { id: holder, .. } | KeyHolder::Program { name: holder, .. }) = record.holder;
        return Ok(Err(KeyRefusal::Held { holder }));
    }
    if let Some(holder) = P::reserved_by(cx, key)? {
        return Ok(Err(KeyRefusal::Held { holder }));
    }
    let lease = match cx.cluster()?.lock_lease(*expiry_ms, cx.format_level) {
        Ok(lease) => lease,
        Err(error) => return Ok(Err(KeyRefusal::Lease(error.to_string()))),
    };
    if let Some(refusal) = acquisition_blocker(cx)? {
        return Ok(Err(refusal));
    }
    if cx.progress.keys_held >= KEYS_HELD_FOR_LOCK_MAX {
        return Ok(Err(KeyRefusal::TooManyKeys));
    }
    let holder = KeyHolder::Program { name: holder.clone(), expiry_ms: lease.expiry_ms };
    let token = hold(cx, key, held, holder, lease.expiry_ms, claim)?;
    Ok(Ok(Grant { token, lease }))
}

/// Extends a lock by its ttl, keeping its token. Never revives an expired lock (invariant 4).
pub fn renew_lock(cx: &mut EntryContext<impl Platform>, held: &LockToken) -> KeyResult<Grant> {
    let Some((mut key, expiry_ms)) = find_lock(cx, held)? else { return Ok(Err(KeyRefusal::NotHolder)) };
    if key.expires_at_ms <= cx.now_ms {
        return Ok(Err(KeyRefusal::NotHolder));
    }
    if key.is_stopped {
        return Ok(Err(KeyRefusal::Stopped));
    }
    if !key.allow_renew || cx.superseded_by.is_some() {
        return Ok(Err(KeyRefusal::RenewalPrevented));
    }
    let lease = match cx.cluster()?.lock_lease(Some(expiry_ms), cx.format_level) {
        Ok(lease) => lease,
        Err(error) => return Ok(Err(KeyRefusal::Lease(error.to_string()))),
    };
    let token = held.token;
    if let Some((renewer, id)) = key.paged(held.as_name()) {
        let expires_at_ms = key.expires_at_ms.max(cx.now_ms.saturating_add(expiry_ms));
        change_lease(cx, renewer, id, |leases, at| leases[at].expires_at_ms = expires_at_ms)?;
        tell_renewal(cx, || RenewedKey::named(held.as_name(), token), expires_at_ms);
    } else {
        key.mark_received();
        extend_key(cx, held.as_name(), key, expiry_ms);
    }
    Ok(Ok(Grant { token, lease }))
}

/// Releases a lock. Returns false if the token does not hold the key.
pub fn unlock(cx: &mut EntryContext<impl Platform>, held: &LockToken) -> Result<bool, StateError> {
    let Some((key, _)) = find_lock(cx, held)? else { return Ok(false) };
    free_key(cx, held.as_name(), &key)?;
    Ok(true)
}

/// Releases a lock like [`unlock`], but records that its holder gave it up after missing a deadline.
pub fn give_back<P: Platform>(cx: &mut EntryContext<P>, held: &LockToken) -> Result<bool, StateError> {
    let Some((key, _)) = find_lock(cx, held)? else { return Ok(false) };
    release_as(cx, held.as_name(), &key, LockEnd::GivenBack)?;
    P::key_freed(cx, held.as_name(), &key)?;
    Ok(true)
}

/// Refuses all further renewals of a lock, and returns whether the token holds the key. Does not free the
/// key: the program may keep working until it learns of the stop or its lease ends (invariant 1).
pub fn stop_lock(cx: &mut EntryContext<impl Platform>, held: &LockToken) -> Result<bool, StateError> {
    let Some((key, _)) = find_lock(cx, held)? else { return Ok(false) };
    let stopped = KeyRecord { allow_renew: false, is_stopped: true, ..key };
    put_renewability(cx, held.as_name(), &stopped)?;
    Ok(true)
}

/// Sets [`KeyRecord::is_managed`] on a held lock.
pub fn mark_managed(cx: &mut EntryContext<impl Platform>, name: KeyName) -> Result<(), StateError> {
    if let Some(key) = cx.view().key_row(name)? {
        put_key(cx, name, &KeyRecord { is_managed: true, ..key });
    }
    Ok(())
}

/// Returns the record and ttl of the lock with this token, even if it has expired. Returns `None` if a
/// backend holds the key, because such a key may be released only by the backend's termination.
fn find_lock(
    cx: &EntryContext<impl Platform>,
    held: &LockToken,
) -> Result<Option<(KeyRecord, u64)>, StateError> {
    let key = cx.view().key(held.as_name())?.filter(|key| key.token == held.token);
    Ok(key.and_then(|key| match key.holder {
        KeyHolder::Program { expiry_ms, .. } => Some((key, expiry_ms)),
        KeyHolder::Backend { .. } => None,
    }))
}
