//! Records which version of its template a key's files belong to, whenever they are opened or replaced.

use super::last_saves::keep_last_save;
use super::records::Undo;
use super::undo::{UndoReads, create_undo, delete_undo};
use crate::backends::{BackendReads, BackendTemplate};
use crate::entry::Context;
use crate::templates::{KeyVersionReads, KeyVersions, VersionPeriod, change_key_versions};
use holdfast_tables::StateError;
use holdfast_tables::codec::{FORMAT_LEVEL_LASTING_UNDOS, FORMAT_LEVEL_REQUIRED_FILES};
use holdfast_tables::old_levels::FORMAT_LEVEL_KEY_VERSIONS;
use holdfast_types::KeyConfig;
use holdfast_types::files::{FilesChange, FilesRecord, Save, SaveKind};

/// Updates the key's version history, after `change` turned the files record `before` into `record`.
pub(super) fn update_versions(
    cx: &mut Context,
    key: &KeyConfig,
    change: &FilesChange,
    before: &FilesRecord,
    record: &mut FilesRecord,
) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_KEY_VERSIONS || record.generation == before.generation {
        return Ok(());
    }
    forget_failed_starts(cx, key, change)?;
    match change {
        FilesChange::Open { continues, .. } => {
            let Some((id, backend)) = cx.view().last_backend(key)? else { return Ok(()) };
            let Some(from) = backend.template else { return Ok(()) };
            // Create no undo if the backend continues from unsaved local files: an undo would discard them.
            if !continues {
                create_undo(cx, key, id, &from, before, record)?;
            }
            keep_last_save(cx, key, &from, record)?;
            begin_period(cx, key, &from, record)
        }
        FilesChange::Replace { save, .. } => replaced(cx, key, before, save),
        _ => Ok(()),
    }
}

/// Clears a key's version history if no backend in it ever served, and an operator or a backend without a
/// template now changes the files. The files may then hold real data, and clearing the history makes later
/// starts require the `files` option.
fn forget_failed_starts(cx: &mut Context, key: &KeyConfig, change: &FilesChange) -> Result<(), StateError> {
    let view = cx.view();
    if cx.format_level < FORMAT_LEVEL_REQUIRED_FILES
        || !view.key_versions(key)?.is_some_and(|versions| versions.has_only_failed_starts())
    {
        return Ok(());
    }
    let is_by_template = match change {
        FilesChange::Replace { save, .. } => {
            view.undo(key)?.is_some_and(|undo| undo.restoring_token() == save.id.generation.token)
        }
        _ => view.last_backend(key)?.is_some_and(|(_, last)| last.template.is_some()),
    };
    if !is_by_template {
        change_key_versions(cx, key, |versions| *versions = KeyVersions::default())?;
    }
    Ok(())
}

/// Records that a backend of the version `from` has opened the files in `record`.
pub(crate) fn begin_period(
    cx: &mut Context,
    key: &KeyConfig,
    from: &BackendTemplate,
    record: &FilesRecord,
) -> Result<(), StateError> {
    let view = cx.view();
    // A rollback stores a copy of an old template version. A key that served with the original counts as
    // having served with the copy.
    let is_copy = match view.key_versions_of(key, &from.name)?.and_then(|versions| versions.served()) {
        Some(own) if own != from.version => {
            view.version_order(&from.name, own)? == view.version_order(&from.name, from.version)?
        }
        _ => false,
    };
    let period = VersionPeriod {
        from: record.generation,
        after_ms: record.head.map_or(0, |head| head.as_of_ms),
        version: Some(from.version),
        has_served: is_copy,
    };
    let begin = |versions: &mut KeyVersions| {
        if versions.template != from.name {
            *versions = KeyVersions { template: from.name.clone(), ..KeyVersions::default() };
        }
        if is_copy {
            (versions.setback, versions.may_go_back_to) = (None, None);
        }
        versions.begin(period);
    };
    change_key_versions(cx, key, begin)
}

/// Updates a key's version history after its files were replaced. A restore reverts to the version of `save`.
fn replaced(cx: &mut Context, key: &KeyConfig, before: &FilesRecord, save: &Save) -> Result<(), StateError> {
    let undo = cx.view().undo(key)?;
    if undo.is_some() {
        delete_undo(cx, key);
    }
    let Some(known) = cx.view().key_versions(key)? else { return Ok(()) };
    let undo = undo.filter(|undo| undo.restoring_token() == save.id.generation.token);
    let source = match (save.kind, &undo) {
        (SaveKind::Delete, _) => {
            return change_key_versions(cx, key, |versions| *versions = KeyVersions::default());
        }
        (SaveKind::Restore, Some(Undo { generation, .. })) => {
            // Go back to the template version from before the failed start, with one exception. A template
            // rollback stores a copy of an old version under a new number. If the failed start ran such a
            // copy of a version that had served, stay on the copy, since the original may be deleted.
            let keeps_copy = cx.format_level >= FORMAT_LEVEL_LASTING_UNDOS;
            known
                .periods
                .iter()
                .rfind(|period| period.from < *generation || (keeps_copy && period.has_served))
        }
        (SaveKind::Restore, None) => known.periods.iter().rfind(|period| period.after_ms < save.as_of_ms),
        _ => return Ok(()),
    };
    let period = VersionPeriod {
        from: save.id.generation,
        after_ms: before.head.map_or(0, |head| head.as_of_ms),
        version: source.and_then(|period| period.version),
        has_served: source.is_some_and(|period| period.has_served),
    };
    let restore = |versions: &mut KeyVersions| {
        versions.begin(period);
        if undo.is_none() {
            // Forget the key's failure to move to a new version, since it happened with different files.
            versions.setback = None;
        }
    };
    change_key_versions(cx, key, restore)
}
