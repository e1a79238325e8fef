//! The lock under which an operator replaces a key's files.

use super::reads::FileReads;
use super::records::RESERVED_BY;
use crate::entry::{CommandResult, Context, Refusal};
use crate::kept::{KeptReads, kept_key_started};
use holdfast_keys::{Grant, KeyHolder, KeyReads, acquisition_blocker, hold};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_UPLOADED_RESTORES;
use holdfast_types::KeyConfig;

/// Returns true if a restore may lock a key that the leader would otherwise restart: either a restore already
/// blocks the key's starts, or the key has no files in the store `url`.
fn yields_to_restore(cx: &Context, url: &str, key: &KeyConfig) -> Result<bool, StateError> {
    if cx.format_level < FORMAT_LEVEL_UPLOADED_RESTORES {
        return Ok(false);
    }
    let record = cx.view().files(key)?.filter(|record| record.store == url);
    Ok(record.is_none_or(|record| record.checkpoints.paused_by(cx.now_ms).is_some()))
}

/// Locks a free key so that an operator can replace its files. Refuses a key that the leader keeps running,
/// unless its starts are suspended or `yields_to_restore` allows the lock.
pub(super) fn reserve_key(cx: &mut Context, url: &str, key: &KeyConfig) -> CommandResult<Grant> {
    let mut held = cx.view().key(key.as_name())?;
    let rules = cx.view().key_rules(key.as_name())?;
    let holder = match held.take_if(|held| held.expires_at_ms > cx.now_ms).map(|held| held.holder) {
        Some(KeyHolder::Backend { id: name, .. } | KeyHolder::Program { name, .. }) => Some(name),
        None if rules.is_suspended || yields_to_restore(cx, url, key)? => None,
        None => rules.keep.map(|keep| format!("template {}", keep.template)),
    };
    if let Some(holder) = holder {
        return Err(Refusal::Held { holder }.into());
    }
    if let Some(refusal) = acquisition_blocker(cx)? {
        return Err(refusal.into());
    }
    let lease = cx.cluster()?.lease;
    let holder = KeyHolder::Program { name: RESERVED_BY.to_owned(), expiry_ms: lease.expiry_ms };
    let token = hold(cx, key, held, holder, lease.expiry_ms, None)?;
    // If the leader keeps this key running, take it off the start queue, so that no start is tried meanwhile.
    kept_key_started(cx, key, 0)?;
    Ok(Grant { token, lease })
}
