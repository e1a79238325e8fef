//! Updates a key's checkpoints after a change to its files.

use super::last_saves::exempt_saves;
use super::limits::ASKED_SAVE_KEPT_MS;
use super::records::{RESERVED_BY, TENANTS_PROGRAM};
use crate::backends::BackendReads;
use crate::entry::Context;
use holdfast_keys::KeyHolder;
use holdfast_tables::StateError;
use holdfast_tables::codec::FORMAT_LEVEL_OWNED_FILES;
use holdfast_tables::old_levels::FORMAT_LEVEL_CHECKPOINTS;
use holdfast_types::KeyConfig;
use holdfast_types::files::{CODE_NAMESPACE, FilesChange, FilesRecord, Save, SaveKind, is_unnamed};

pub(super) fn is_reserved(cx: &Context, key: &KeyConfig) -> Result<bool, StateError> {
    let holder = cx.view().held_key(key, cx.now_ms)?.map(|held| held.holder);
    Ok(matches!(holder, Some(KeyHolder::Program { name, .. }) if name == RESERVED_BY))
}

/// Expires checkpoints and updates the owning template, after `change` turned `before` into `record`.
pub(super) fn update_checkpoints(
    cx: &Context,
    key: &KeyConfig,
    change: &FilesChange,
    before: &FilesRecord,
    record: &mut FilesRecord,
) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_CHECKPOINTS {
        return Ok(());
    }
    if record.head.is_some_and(|head| head.kind == SaveKind::Delete) {
        record.checkpoints.saves.clear();
    }
    let may_expire = !record.checkpoints.saves.is_empty() && key.namespace != CODE_NAMESPACE;
    if may_expire && record.checkpoints.paused_by(cx.now_ms).is_none() && !is_reserved(cx, key)? {
        // Compute the cutoff from the leader's wall clock, which dates the saves. Cluster time lags it.
        let oldest_ms = cx.view().leader_wall_ms(cx.now_ms)?.saturating_sub(ASKED_SAVE_KEPT_MS);
        let mut needed = exempt_saves(cx, key)?;
        needed.extend(record.head_id());
        let is_kept = |save: &Save| save.as_of_ms >= oldest_ms || needed.contains(&save.id);
        record.checkpoints.saves.retain(|name, save| !is_unnamed(name, save) || is_kept(save));
    }
    match change {
        FilesChange::Open { token, .. } if record.generation.token == *token => {
            let backend = cx.view().last_backend(key)?.map(|(_, backend)| backend);
            record.checkpoints.template = backend.and_then(|backend| match backend.template {
                Some(from) => Some(from.name),
                None => backend.is_tenants_program.then(|| TENANTS_PROGRAM.to_owned()),
            });
        }
        FilesChange::Replace { .. } => {
            record.checkpoints.pause = None;
            if before.is_deleted() && !record.is_deleted() && cx.format_level >= FORMAT_LEVEL_OWNED_FILES {
                record.checkpoints.template = None;
            }
        }
        _ => {}
    }
    Ok(())
}
