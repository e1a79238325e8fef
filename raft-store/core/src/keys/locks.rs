//! Keys that programs hold without a drone.
//!
//! They share everything with the keys of backends: names, tokens, expiry, sweep. A program counts its deadlines from the
//! moment when it sent the request, and ends what relies on the key by itself.

use super::acquire::{acquisition_blocker, hold};
use super::commands::{Lock, LockClient, LockToken, RenewStep};
use super::index::{extend_key, tell_renewal};
use super::limits::{BATCH_ITEMS_MAX, KEYS_HELD_FOR_LOCK_MAX};
use super::outcome::RenewedKey;
use super::pages::change_lease;
use super::reads::KeyReads;
use super::record::{Claim, KeyHolder, KeyRecord};
use super::release::free_key;
use super::renew::{RenewMode, put_renewability, renew_keys};
use super::rounds::renew_round;
use crate::entry::{Applier, Outcome, Refusal};
use crate::kept::KeptReads;
use crate::tables::StateError;
use holdfast_types::planted::{Bug, planted};

/// A held key is never acquired, not even by the program that holds it: only the token tells who that is.
pub(crate) fn acquire_lock(
    cx: &mut Applier,
    Lock { key, holder, expiry_ms }: &Lock,
    claim: Option<Claim>,
) -> Result<Outcome, StateError> {
    let refused = |refusal| Ok(Outcome::Refused(refusal));
    let mut held = cx.view().key(&key.namespace, &key.name)?;
    if let Some(record) =
        held.take_if(|record| planted(Bug::LockIgnoresHolder) && record.backend_id().is_none())
    {
        free_key(cx, &key.namespace, &key.name, &record, None)?;
    }
    if let Some(record) = held.take_if(|record| record.expires_at_ms > cx.now_ms) {
        let holder = match record.holder {
            KeyHolder::Backend { id, .. } => id,
            KeyHolder::Program { name, .. } => name,
        };
        return refused(Refusal::Held { holder });
    }
    if let Some(keep) = cx.view().key_rules(&key.namespace, &key.name)?.keep {
        return refused(Refusal::Held { holder: format!("template {}", keep.template) });
    }
    let lease = match cx.cluster()?.lock_lease(*expiry_ms, cx.format_level) {
        Ok(lease) => lease,
        Err(error) => return refused(Refusal::Lease(error.to_string())),
    };
    if let Some(refusal) = acquisition_blocker(cx)? {
        return refused(refusal);
    }
    if cx.progress.keys_held >= KEYS_HELD_FOR_LOCK_MAX {
        return refused(Refusal::Full("the number of held keys".to_owned()));
    }
    let holder = KeyHolder::Program { name: holder.clone(), expiry_ms: lease.expiry_ms };
    Ok(Outcome::Locked { token: hold(cx, key, held, holder, lease.expiry_ms, claim)?, lease })
}

/// Keeps invariant 4.
pub(crate) fn renew_lock(cx: &mut Applier, held: &LockToken) -> Result<Outcome, StateError> {
    let refused = |refusal| Ok(Outcome::Refused(refusal));
    let Some((mut key, expiry_ms)) = find_lock(cx, held)? else { return refused(Refusal::NotHolder) };
    if key.expires_at_ms <= cx.now_ms {
        return refused(Refusal::NotHolder);
    }
    if key.is_stopped {
        return refused(Refusal::Stopped);
    }
    if !key.allow_renew || cx.superseded_by.is_some() {
        return refused(Refusal::RenewalPrevented);
    }
    let lease = match cx.cluster()?.lock_lease(Some(expiry_ms), cx.format_level) {
        Ok(lease) => lease,
        Err(error) => return refused(Refusal::Lease(error.to_string())),
    };
    let &LockToken { ref namespace, ref name, token } = held;
    if let Some((renewer, id)) = key.paged(namespace, name) {
        let expires_at_ms = key.expires_at_ms.max(cx.now_ms.saturating_add(expiry_ms));
        change_lease(cx, renewer, id, |leases, at| leases[at].expires_at_ms = expires_at_ms)?;
        let named = || RenewedKey::Named { namespace: namespace.clone(), name: name.clone(), token };
        tell_renewal(cx, named, expires_at_ms);
    } else {
        key.mark_received();
        extend_key(cx, namespace, name, key, expiry_ms);
    }
    Ok(Outcome::Locked { token, lease })
}

pub(crate) fn renew_locks(
    cx: &mut Applier,
    client: &LockClient,
    steps: &[RenewStep],
) -> Result<Outcome, StateError> {
    if steps.iter().map(RenewStep::items).sum::<usize>() > BATCH_ITEMS_MAX {
        return Ok(Outcome::Refused(Refusal::Full("the number of items in one entry".to_owned())));
    }
    let outcomes = steps.iter().map(|step| match step {
        RenewStep::Round(round) => renew_round(cx, client.into(), round),
        RenewStep::ByName(keys) => renew_keys(cx, client.into(), keys, RenewMode::JoinRounds),
    });
    Ok(Outcome::Batch(outcomes.collect::<Result<_, _>>()?))
}

/// Answers whether the token held the key until now.
pub(crate) fn unlock(cx: &mut Applier, held: &LockToken) -> Result<Outcome, StateError> {
    let Some((key, _)) = find_lock(cx, held)? else { return Ok(Outcome::Updated(false)) };
    free_key(cx, &held.namespace, &held.name, &key, None)?;
    Ok(Outcome::Updated(true))
}

/// Answers whether the token holds the key. It frees nothing: the program may be at work until it learns of
/// the stop, or until its lease ends (invariant 1).
pub(crate) fn stop_lock(cx: &mut Applier, held: &LockToken) -> Result<Outcome, StateError> {
    let Some((key, _)) = find_lock(cx, held)? else { return Ok(Outcome::Updated(false)) };
    if planted(Bug::StopFreesTheKey) {
        return unlock(cx, held);
    }
    put_renewability(
        cx,
        &held.namespace,
        &held.name,
        &KeyRecord { allow_renew: false, is_stopped: true, ..key },
    )?;
    Ok(Outcome::Updated(true))
}

/// The key and its expiry, if a program has it under this token. A backend's key is freed only when the backend has ended.
fn find_lock(cx: &Applier, held: &LockToken) -> Result<Option<(KeyRecord, u64)>, StateError> {
    let key = cx.view().key(&held.namespace, &held.name)?.filter(|key| key.token == held.token);
    Ok(key.and_then(|key| match key.holder {
        KeyHolder::Program { expiry_ms, .. } => Some((key, expiry_ms)),
        KeyHolder::Backend { .. } => None,
    }))
}
