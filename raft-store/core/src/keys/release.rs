//! The end of a backend, and of its key.

use super::events::{KeyChange, record_event};
use super::pages::unindex_key;
use super::reads::KeyReads;
use super::record::{KeyHolder, KeyRecord};
use crate::alarms::finish_alarm;
use crate::backends::BackendRecord;
use crate::drones::end_lost;
use crate::entry::{Applier, Outcome, Refusal, Wakeup, count_down, ensure, wake};
use crate::kept::schedule_restart;
use crate::tables::codec::FORMAT_LEVEL_PLACEMENT;
use crate::tables::{StateError, Table, row_keys};

pub(crate) fn revoke_key(cx: &mut Applier, namespace: &str, name: &str) -> Result<Outcome, StateError> {
    let Some(key) = cx.view().key(namespace, name)? else {
        return Ok(Outcome::Refused(Refusal::NoSuchKey));
    };
    if key.expires_at_ms > cx.now_ms {
        return Ok(Outcome::Refused(Refusal::NotExpired));
    }
    end_expired(cx, namespace, name, &key)?;
    Ok(Outcome::Updated(true))
}

/// Frees an expired key, and records the backend that held it as lost.
pub(super) fn end_expired(
    cx: &mut Applier,
    namespace: &str,
    name: &str,
    key: &KeyRecord,
) -> Result<(), StateError> {
    ensure(key.expires_at_ms <= cx.now_ms, || format!("key {name:?} is ended before its expiry"))?;
    cx.tally.expired_keys += 1;
    match &key.holder {
        KeyHolder::Backend { id, .. } => end_lost(cx, id, namespace, name, key),
        KeyHolder::Program { .. } => free_key(cx, namespace, name, key, None),
    }
}

/// `ended` is the backend whose reported end frees the key.
pub(crate) fn free_key(
    cx: &mut Applier,
    namespace: &str,
    name: &str,
    key: &KeyRecord,
    ended: Option<&BackendRecord>,
) -> Result<(), StateError> {
    let has_expired = key.expires_at_ms <= cx.now_ms;
    let change = if has_expired { KeyChange::Expired } else { KeyChange::Released };
    record_event(cx, namespace, name, key.token, change)?;
    cx.txn.delete(Table::Keys, row_keys::pair(namespace, name));
    unindex_key(cx, namespace, name, key)?;
    count_down(&mut cx.progress.keys_held, "held keys")?;
    wake(cx, Wakeup::KeyFreed { namespace: namespace.to_owned(), name: name.to_owned() });
    if cx.format_level >= FORMAT_LEVEL_PLACEMENT
        && let Some(id) = key.backend_id()
    {
        cx.txn.put(Table::FailedStarts, row_keys::pair(namespace, name), id.as_bytes().to_vec());
    }
    ended.map_or(Ok(()), |ended| finish_alarm(cx, ended))?;
    schedule_restart(cx, namespace, name, key, ended)
}
