//! Pins the saves that a rollback or the undo of a failed start needs, so that garbage collection keeps them.

use super::limits::{LAST_SAVE_KEPT_MS, LAST_SAVES_MAX};
use super::undo::lasting_undo_point;
use crate::backends::BackendTemplate;
use crate::entry::Context;
use crate::templates::{KeyVersionReads, KeyVersions, LastSave, change_key_versions};
use holdfast_tables::StateError;
use holdfast_types::KeyConfig;
use holdfast_types::files::{FilesRecord, Save, SaveFormat, SaveId, SaveKind, is_unnamed};

/// Returns the latest save, if it can become an unnamed checkpoint. `epoch` is the store's epoch.
pub(super) fn head_to_keep(record: &FilesRecord, epoch: u64) -> Option<Save> {
    let can_keep = record.format >= SaveFormat::V2 && record.is_current(epoch) && !record.is_damaged;
    record.head.filter(|head| can_keep && head.kind != SaveKind::Delete)
}

/// Pins the latest save before another template version changes the files, since a rollback may need it.
pub(super) fn keep_last_save(
    cx: &mut Context,
    key: &KeyConfig,
    from: &BackendTemplate,
    record: &mut FilesRecord,
) -> Result<(), StateError> {
    let known = cx.view().key_versions_of(key, &from.name)?.filter(|it| !it.has_unproven_changes());
    let left = known.and_then(|it| it.served()).filter(|own| *own != from.version);
    let Some((version, save)) = left.zip(head_to_keep(record, record.generation.epoch)) else {
        return Ok(());
    };
    let last = LastSave { version, save, kept_until_ms: cx.now_ms.saturating_add(LAST_SAVE_KEPT_MS) };
    let saves = &mut record.checkpoints.saves;
    let keep = |versions: &mut KeyVersions| {
        let is_obsolete = |it: &LastSave| it.save.id == save.id || !versions.has_moved_on(it);
        let obsolete = versions.last_saves.iter().position(is_obsolete);
        let kept = &mut versions.last_saves;
        if let Some(at) = obsolete.or((kept.len() >= LAST_SAVES_MAX).then_some(0)) {
            // Unpin an obsolete save, or else the oldest, and remove its checkpoint. If a user has since
            // asked to keep the same save, the checkpoint has a later `as_of_ms`, does not match, and stays.
            let dropped = kept.remove(at).save;
            saves.retain(|name, save| *save != dropped || !is_unnamed(name, save));
        }
        kept.push(last);
        saves.entry(save.id.to_string()).or_insert(save);
    };
    change_key_versions(cx, key, keep)
}

/// Pins the save from before a new backend's start once that backend has saved, so that the start can be
/// undone. Unpins it when the files are replaced. The change turned the record `before` into `record`.
pub(super) fn keep_undo_point(
    cx: &Context,
    key: &KeyConfig,
    before: &FilesRecord,
    record: &mut FilesRecord,
) -> Result<(), StateError> {
    let Some(head) = record.head.filter(|head| Some(*head) != before.head) else { return Ok(()) };
    let Some(id) = lasting_undo_point(cx, key)? else { return Ok(()) };
    let saves = &mut record.checkpoints.saves;
    if record.generation == before.generation {
        if let Some(save) = head_to_keep(before, before.generation.epoch).filter(|save| save.id == id) {
            saves.entry(id.to_string()).or_insert(save);
        }
    } else if !last_saves(cx, key)?.contains(&id) {
        // Remove the checkpoint that pinned the save for the rollback. If a user has also asked to keep that
        // save, the checkpoint has a later `as_of_ms`, does not match, and stays.
        saves.retain(|name, save| *name != id.to_string() || save.as_of_ms != head.as_of_ms);
    }
    Ok(())
}

/// Returns the unnamed checkpoints that are exempt from the limits on age and number.
pub(super) fn exempt_saves(cx: &Context, key: &KeyConfig) -> Result<Vec<SaveId>, StateError> {
    Ok(last_saves(cx, key)?.into_iter().chain(lasting_undo_point(cx, key)?).collect())
}

/// Returns the key's pinned saves from just before its recent changes of template version.
fn last_saves(cx: &Context, key: &KeyConfig) -> Result<Vec<SaveId>, StateError> {
    let all = cx.view().key_versions(key)?.map(|it| it.last_saves).unwrap_or_default();
    Ok(all.iter().filter(|it| it.kept_until_ms > cx.now_ms).map(|it| it.save.id).collect())
}
