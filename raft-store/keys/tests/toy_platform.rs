//! The least that a [`Platform`] must do: start and end backends, and reserve keys.

use holdfast_keys::{
    BackendLease, EntryContext, Grant, KeyHolder, KeyReads, KeyRecord, KeyRefusal, KeyResult, Platform,
    acquisition_blocker, hold, invalidate_renewability, release,
};
use holdfast_tables::StateError;
use holdfast_types::{DroneId, KeyConfig, KeyName};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct ToyPlatform {
    pub backends: BTreeMap<String, BackendLease>,
    pub reserved: BTreeSet<String>,
    /// The name and token of each call of `key_freed` in the last entry.
    pub freed: Vec<(String, u64)>,
}

pub type Context<'s, 'b> = EntryContext<'s, 'b, ToyPlatform>;

impl Platform for ToyPlatform {
    fn reserved_by(cx: &Context, key: &KeyConfig) -> Result<Option<String>, StateError> {
        Ok(cx.platform.reserved.contains(&key.name).then(|| "the platform".to_owned()))
    }

    fn backend_lease(cx: &Context, id: &str) -> Result<Option<BackendLease>, StateError> {
        Ok(cx.platform.backends.get(id).cloned())
    }

    fn key_freed(cx: &mut Context, KeyName { name, .. }: KeyName, key: &KeyRecord) -> Result<(), StateError> {
        cx.platform.freed.push((name.to_owned(), key.token.0));
        Ok(())
    }
}

/// Acquires a key for a new backend.
pub fn start(
    cx: &mut Context,
    key: KeyConfig,
    id: &str,
    drone_id: DroneId,
    ttl_ms: Option<u64>,
) -> KeyResult<Grant> {
    let mut held = cx.view().key(key.as_name())?;
    if let Some(record) = held.take_if(|record| record.expires_at_ms > cx.now_ms) {
        return Ok(Err(KeyRefusal::Held { holder: holder_name(&record.holder).to_owned() }));
    }
    if let Some(refusal) = acquisition_blocker(cx)? {
        return Ok(Err(refusal));
    }
    let own_ttl_ms = cx.cluster()?.own_ttl_ms(ttl_ms);
    let lease = cx.cluster()?.lease.or_ttl(own_ttl_ms);
    let holder = KeyHolder::Backend { id: id.to_owned(), drone_id };
    let token = hold(cx, &key, held, holder, lease.expiry_ms, None)?;
    cx.platform.backends.insert(id.to_owned(), BackendLease { key, renewed_by: Some(drone_id), own_ttl_ms });
    Ok(Ok(Grant { token, lease }))
}

/// Releases a key because its backend has ended. Returns whether a backend held it.
pub fn end(cx: &mut Context, key: &KeyConfig) -> Result<bool, StateError> {
    let held = cx.view().key(key.as_name())?.filter(|record| record.backend_id().is_some());
    let Some(record) = held else { return Ok(false) };
    release(cx, key.as_name(), &record)?;
    Ok(true)
}

/// Lets no drone renew the backend of a key any more. Returns whether a backend holds it.
pub fn disown(cx: &mut Context, key: &KeyConfig) -> Result<bool, StateError> {
    let holder = cx.view().key(key.as_name())?.map(|record| record.holder);
    let Some(KeyHolder::Backend { id, drone_id }) = holder else { return Ok(false) };
    cx.platform.backends.get_mut(&id).unwrap().renewed_by = None;
    invalidate_renewability(cx, drone_id.into(), &id)?;
    Ok(true)
}

pub fn holder_name(holder: &KeyHolder) -> &str {
    let (KeyHolder::Backend { id: name, .. } | KeyHolder::Program { name, .. }) = holder;
    name
}
