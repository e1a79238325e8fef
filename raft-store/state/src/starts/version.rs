//! Chooses the template version that a key starts with. A key's version and its files move together:
//!
//! | the current version is | the key starts with |
//! | --- | --- |
//! | the one that the key last ran successfully; or the key has no files, or never ran one | the current one |
//! | an earlier one, after a failed trial or an automatic rollback | its last working one, until an operator moves it |
//! | another one, and the key has its final save | the current one, whose changes are [undone](crate::files::UndoReads) unless it serves |
//! | another one, and the final save is missing or the version has failed twice | its last working one |

use crate::backends::BackendReads;
use crate::entry::Context;
use crate::files::{FileReads, UndoReads};
use crate::templates::{
    KeyVersionReads, KeyVersions, Setback, Template, TemplateRecord, VersionReads, change_key_versions,
};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::KeyConfig;
use std::cmp::Ordering;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionChoice {
    pub version: u64,
    pub template: Template,
    pub kind: ChoiceKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChoiceKind {
    Current,
    /// The template's current version, which has not worked for this key yet.
    FirstStart,
    /// The version that last worked for the key, because it is newer or the current version has failed.
    Pinned,
    /// The version that last worked for the key. An upgrade needs a final save, which is missing.
    Unsaved,
}

#[ext(VersionChoiceReads)]
pub impl<R: ReadState> View<R> {
    /// Chooses the version of a free key's next start, outside a trial. `current` is the template's record.
    fn version_for(
        &self,
        key: &KeyConfig,
        name: &str,
        current: &TemplateRecord,
        now_ms: u64,
    ) -> Result<VersionChoice, StateError> {
        let of_current =
            |kind| Ok(VersionChoice { version: current.version, template: current.template.clone(), kind });
        let versions = self.key_versions_of(key, name)?.unwrap_or_default();
        // Ignore a version below `first_version`, which belongs to a deleted template.
        let served = versions.served().filter(|it| *it != current.version && *it >= current.first_version);
        let Some(served) = served else { return of_current(ChoiceKind::Current) };
        let own = self.template_version(name, served)?;
        let own_order = own.as_ref().and_then(|own| own.stands_for).unwrap_or(served);
        let can_be_undone =
            !versions.has_unproven_changes() && current.template.launch.options().files.is_some();
        let kind = match own_order.cmp(&self.version_order(name, current.version)?) {
            Ordering::Equal => ChoiceKind::Current,
            Ordering::Greater if versions.may_go_back_to != Some(current.version) => ChoiceKind::Pinned,
            _ if !can_be_undone => ChoiceKind::Current,
            _ if versions.has_given_up(current.version) => ChoiceKind::Pinned,
            _ if lacks_final_save(self, key, now_ms)? => ChoiceKind::Unsaved,
            _ => ChoiceKind::FirstStart,
        };
        match (kind, own) {
            (ChoiceKind::Pinned | ChoiceKind::Unsaved, Some(own)) => {
                Ok(VersionChoice { version: served, template: own.template.under(&current.template), kind })
            }
            // The version that last worked for the key has been deleted, so start the current one.
            (ChoiceKind::Pinned | ChoiceKind::Unsaved, None) => of_current(ChoiceKind::FirstStart),
            (kind, _) => of_current(kind),
        }
    }
}

/// Returns true if the key's files have no complete save, and none is expected.
fn lacks_final_save(view: &View<impl ReadState>, key: &KeyConfig, now_ms: u64) -> Result<bool, StateError> {
    let Some(record) = view.files(key)? else { return Ok(false) };
    // Do not trust a files record from a backup: a later template version may have saved since.
    if view.owned_files_store(&record.store)?.is_none_or(|store| !record.is_current(store.epoch)) {
        return Ok(false);
    }
    let is_awaited = match view.last_backend(key)? {
        Some((_, last)) => last.has_ended() && view.is_being_saved(&record, &last, now_ms)?,
        None => false,
    };
    Ok((record.is_open || record.is_damaged) && !is_awaited)
}

/// Records that the key stayed on its old version, as no complete save existed to undo `version` with.
pub(super) fn note_missing_save(cx: &mut Context, key: &KeyConfig, version: u64) -> Result<(), StateError> {
    let note = |versions: &mut KeyVersions| {
        versions.setback.take_if(|setback| setback.version != version);
        versions.setback.get_or_insert_with(|| Setback {
            version,
            backend_id: None,
            cause: "its files had no final save to go back to".to_owned(),
            strikes: 0,
            is_confirmed: false,
        });
    };
    change_key_versions(cx, key, note)
}
