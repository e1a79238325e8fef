//! Acquisition: a free or expired key gets a holder, and the entry's index as its fencing token.

use crate::context::EntryContext;
use crate::events::{KeyChange, record_event};
use crate::index::{index_key, put_key};
use crate::limits::TOKEN_MAX;
use crate::outcome::KeyRefusal;
use crate::platform::Platform;
use crate::record::{Claim, KeyHolder, KeyRecord};
use crate::release::expire;
use holdfast_tables::{StateError, ensure};
use holdfast_types::{FencingToken, KeyConfig};

/// Gives a key to a new holder, and returns the fencing token. `expired` is the previous holder's record.
///
/// The caller must have checked [`acquisition_blocker`]. Passing a record that has not expired is fatal.
pub fn hold(
    cx: &mut EntryContext<impl Platform>,
    key: &KeyConfig,
    expired: Option<KeyRecord>,
    holder: KeyHolder,
    ttl_ms: u64,
    claim: Option<Claim>,
) -> Result<FencingToken, StateError> {
    let token = FencingToken(cx.at.index);
    ensure(token.0 <= TOKEN_MAX, || format!("token {token} is above 2^53"))?;
    if let Some(expired) = expired {
        ensure(expired.token < token, || {
            format!("token {} of key {:?} is followed by {token}", expired.token, key.name)
        })?;
        expire(cx, key.as_name(), &expired)?;
    }
    let expires_at_ms = cx.now_ms.saturating_add(ttl_ms);
    let change = KeyChange::Acquired { tag: key.tag.clone(), holder: holder.clone() };
    record_event(cx, key.as_name(), token, change)?;
    let record = KeyRecord {
        tag: key.tag.clone(),
        holder,
        token,
        allow_renew: true,
        acquired_at_ms: cx.now_ms,
        expires_at_ms,
        indexed_at_ms: expires_at_ms,
        claim,
        client: None,
        is_managed: false,
        is_stopped: false,
    };
    put_key(cx, key.as_name(), &record);
    index_key(cx, key.as_name(), &record);
    cx.progress.keys_held += 1;
    Ok(token)
}

/// Returns the reason, if any, why the cluster currently refuses every acquisition.
pub fn acquisition_blocker(cx: &EntryContext<impl Platform>) -> Result<Option<KeyRefusal>, StateError> {
    if let Some(by) = &cx.superseded_by {
        return Ok(Some(KeyRefusal::Superseded { by: by.clone() }));
    }
    if let Some(split) = &cx.checksums.split {
        // The replicas have diverged, so the key may be held on one of them although it is free here.
        return Ok(Some(KeyRefusal::ChecksumsDiffer { index: split.index }));
    }
    // After a restore, wait out the old leases: the key may have been acquired after the backup was made.
    let quarantine = cx.view().quarantine_left_ms(cx.now_ms)?;
    Ok(quarantine.map(|wait_ms| KeyRefusal::Restored { wait_ms }))
}
