//! Release, expiry and revocation: the three ways in which a key becomes free.

use crate::context::EntryContext;
use crate::events::{KeyChange, LockEnd, record_event};
use crate::outcome::{KeyNotice, KeyRefusal, KeyResult};
use crate::pages::unindex_key;
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::record::{KeyHolder, KeyRecord};
use holdfast_tables::codec::FORMAT_LEVEL_LOCK_ENDS;
use holdfast_tables::{StateError, Table, count_down, ensure, row_keys};
use holdfast_types::KeyName;

/// Frees a key whose holder has ended or given it up. Unlike `free_key`, it calls no `Platform` hook.
pub fn release(
    cx: &mut EntryContext<impl Platform>,
    key: KeyName,
    record: &KeyRecord,
) -> Result<(), StateError> {
    release_as(cx, key, record, LockEnd::Released)
}

/// Frees a key, and records an event. For a lock, the cause is `reported`, unless it expired or was stopped.
pub(crate) fn release_as(
    cx: &mut EntryContext<impl Platform>,
    key: KeyName,
    record: &KeyRecord,
    reported: LockEnd,
) -> Result<(), StateError> {
    let has_expired = record.expires_at_ms <= cx.now_ms;
    let change = match &record.holder {
        KeyHolder::Program { name, expiry_ms } if cx.format_level >= FORMAT_LEVEL_LOCK_ENDS => {
            let end = if has_expired { LockEnd::Expired } else { reported };
            let is_stopped = record.is_stopped || (!record.allow_renew && end != LockEnd::Released);
            KeyChange::LockEnded {
                holder: name.clone(),
                ttl_ms: *expiry_ms,
                acquired_at_ms: record.acquired_at_ms,
                end: if is_stopped { LockEnd::Stopped { has_expired } } else { end },
            }
        }
        _ if has_expired => KeyChange::Expired,
        _ => KeyChange::Released,
    };
    record_event(cx, key, record.token, change)?;
    cx.txn.delete(Table::Keys, row_keys::key(key));
    unindex_key(cx, key, record)?;
    count_down(&mut cx.progress.keys_held, "held keys")?;
    cx.notices.push(KeyNotice::Freed { namespace: key.namespace.to_owned(), name: key.name.to_owned() });
    Ok(())
}

/// Frees a key, and notifies the layer that runs backends through [`Platform::key_freed`].
pub(crate) fn free_key<P: Platform>(
    cx: &mut EntryContext<P>,
    key: KeyName,
    record: &KeyRecord,
) -> Result<(), StateError> {
    release(cx, key, record)?;
    P::key_freed(cx, key, record)
}

/// Frees a key whose lease has expired. Never frees it early (invariant 3).
pub(crate) fn expire(
    cx: &mut EntryContext<impl Platform>,
    key: KeyName,
    record: &KeyRecord,
) -> Result<(), StateError> {
    ensure(record.expires_at_ms <= cx.now_ms, || format!("key {:?} is ended before its expiry", key.name))?;
    cx.tally.expired_keys += 1;
    free_key(cx, key, record)
}

/// Frees an expired key on request, without waiting for a sweep or the next acquisition.
pub fn revoke_key(cx: &mut EntryContext<impl Platform>, key: KeyName) -> KeyResult<()> {
    let Some(record) = cx.view().key(key)? else { return Ok(Err(KeyRefusal::NoSuchKey)) };
    if record.expires_at_ms > cx.now_ms {
        return Ok(Err(KeyRefusal::NotExpired));
    }
    expire(cx, key, &record).map(Ok)
}
