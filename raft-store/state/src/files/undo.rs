//! Undoes a failed first start, so that a broken template version cannot harm a key's files.
//!
//! ```text
//!   old backend ends ─▶ its final save ─▶ first backend of the version ─▶ ready: its writes stay
//!                                                  └─▶ ends, never ready ─▶ its final save ─▶ undo ─▶ next backend
//! ```
//!
//! The undo restores the save from before the failed start. It discards no acknowledged write: that save had
//! all earlier writes, no proxy routes to a backend that is not ready, and the undo is void as soon as anyone
//! else has opened or replaced the files.
//!
//! A start that changes a key's version gets its undo when it is scheduled. Any other first start gets its
//! undo when it opens the files, because in a restored cluster only its drone knows the save.

use super::limits::{TRIAL_SAVE_WAIT_MS, UNDOS_CHECKED, UNDOS_MAX};
use super::reads::FileReads;
use super::records::Undo;
use crate::backends::{BackendReads, BackendRecord, BackendTemplate};
use crate::entry::Context;
use crate::templates::{KeyVersionReads, Template, TemplateReads, VersionReads};
use easy_ext::ext;
use holdfast_tables::codec::FORMAT_LEVEL_LASTING_UNDOS;
use holdfast_tables::old_levels::{FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_UNDO};
use holdfast_tables::{ReadState, StateError, Table, View, key_of, row_keys};
use holdfast_types::KeyConfig;
use holdfast_types::files::{FilesRecord, Generation, HomeState, SaveId, SaveKind, SaveProblemKind};
use holdfast_types::run_options::ReadyCheck;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueUndo {
    pub key: KeyConfig,
    pub store: String,
    /// The fencing token with which a drone may replace the key's files to roll back the failed start.
    pub token: u64,
    pub save: SaveId,
}

#[ext(UndoReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the fencing token that may restore a free key's files: that of an operator's restore in
    /// progress, or else that of a failed start's pending rollback.
    fn restoring_token(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<u64>, StateError> {
        let closed = self.files(key)?.filter(|record| !record.is_open);
        match closed.and_then(|record| record.checkpoints.paused_by(now_ms)) {
            Some(token) => Ok(Some(token)),
            None => Ok(self.due_undo(key, now_ms)?.map(|undo| undo.token)),
        }
    }

    /// Returns up to `limit` rollbacks of failed starts from the row key `start`, including obsolete ones.
    fn undos(&self, start: &[u8], limit: usize) -> Result<Vec<(KeyConfig, Undo)>, StateError> {
        self.records(Table::Undos, start, None, limit, key_of)
    }

    fn undo(&self, key: &KeyConfig) -> Result<Option<Undo>, StateError> {
        self.read(Table::Undos, &row_keys::key(key.as_name()))
    }

    /// Returns the save that rolling back the key's failed start would restore, if that is still needed.
    fn undo_point(&self, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        Ok(self.undo_subject(key, &undo)?.map(|_| undo.save))
    }

    /// Returns the backend that `undo` rolls back, if still recorded, and the key's files record. Returns
    /// `None` if the undo is obsolete.
    fn undo_subject(
        &self,
        key: &KeyConfig,
        undo: &Undo,
    ) -> Result<Option<(Option<BackendRecord>, FilesRecord)>, StateError> {
        let Some(record) = self.files(key)? else { return Ok(None) };
        let backend = self.backend(&undo.backend_id)?.filter(|it| it.token.0 == undo.generation.token);
        let has_opened = record.generation == undo.generation;
        let is_needed = match &backend {
            Some(backend) => {
                let may_still_open = !backend.has_ended() && record.generation < undo.generation;
                !backend.may_have_served() && (has_opened || may_still_open)
            }
            // The backend's record is gone. Assume that it never served: from format level 6 on, serving
            // deletes the undo record. Only keys that ran at that level have a version history.
            None => {
                has_opened
                    && self.format_level()? >= FORMAT_LEVEL_LASTING_UNDOS
                    && self.key_versions(key)?.is_some()
            }
        };
        let epoch = self.owned_files_store(&record.store)?.map(|store| store.epoch);
        Ok((is_needed && epoch == Some(undo.generation.epoch)).then_some((backend, record)))
    }

    /// Returns a free key's pending rollback, once the failed start's writes are saved or cannot be saved.
    fn due_undo(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<DueUndo>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        let Some((backend, record)) = self.undo_subject(key, &undo)? else { return Ok(None) };
        let is_held = self.held_key(key, now_ms)?.is_some();
        let may_write = match &backend {
            Some(backend) => !backend.has_ended() || self.is_being_saved(&record, backend, now_ms)?,
            None => false,
        };
        if is_held || may_write {
            return Ok(None);
        }
        Ok(Some(DueUndo {
            key: key.clone(),
            store: record.store,
            token: undo.restoring_token(),
            save: undo.save,
        }))
    }

    /// Returns the due undos among [`UNDOS_MAX`] rows from `start`, and the next cursor, which is empty after
    /// the last row. Paging keeps undos that fail repeatedly from blocking the others.
    fn due_undos(&self, start: &[u8], now_ms: u64) -> Result<(Vec<DueUndo>, Vec<u8>), StateError> {
        let rows = self.undos(start, UNDOS_MAX)?;
        let last = rows.get(UNDOS_MAX - 1).map(|(key, _)| row_keys::key(key.as_name()));
        let due = rows.iter().filter_map(|(key, _)| self.due_undo(key, now_ms).transpose());
        Ok((due.collect::<Result<_, _>>()?, last.map(row_keys::after).unwrap_or_default()))
    }

    fn is_being_saved(
        &self,
        record: &FilesRecord,
        last: &BackendRecord,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        let ttl_ms = self.cluster()?.map_or(0, |cluster| cluster.lease.or_ttl(last.ttl_ms).expiry_ms);
        Ok(record.is_open
            && (record.save_problem.is_none() || record.has_save_problem(SaveProblemKind::Pending))
            && (!last.has_ended() || now_ms < last.changed_at_ms().saturating_add(TRIAL_SAVE_WAIT_MS))
            && self.home_state(record, ttl_ms, now_ms)? == HomeState::Present)
    }
}

/// Returns the undo for the backend that this entry starts. Returns `None` if the backend has no files, they
/// have no complete save, or it has no readiness check.
pub(crate) fn undo_for(
    cx: &Context,
    key: &KeyConfig,
    backend_id: &str,
    Template { launch, .. }: &Template,
) -> Result<Option<Undo>, StateError> {
    if cx.format_level < FORMAT_LEVEL_UNDO
        || launch.options().files.is_none()
        || launch.options().ready == Some(ReadyCheck::None)
    {
        return Ok(None);
    }
    let Some(record) = cx.view().files(key)? else { return Ok(None) };
    let Some(store) = cx.view().owned_files_store(&record.store)? else { return Ok(None) };
    // Treat a record from an older store epoch as incomplete: it is from a backup, and may miss newer saves.
    let is_complete = record.is_current(store.epoch) && !record.is_open && !record.is_damaged;
    let generation = Generation { epoch: store.epoch, token: cx.at.index };
    let save = if is_complete { record.head_id() } else { None };
    Ok(save.map(|save| Undo { backend_id: backend_id.to_owned(), generation, save }))
}

/// Records the save to roll back to if this backend never serves, unless the same template version is known
/// to have used the files last, in this store epoch and with no import or restore since. The files must be
/// fully saved. `before` and `record` are the files record before and after the backend opened the files.
pub(super) fn create_undo(
    cx: &mut Context,
    key: &KeyConfig,
    backend_id: String,
    from: &BackendTemplate,
    before: &FilesRecord,
    record: &FilesRecord,
) -> Result<(), StateError> {
    let view = cx.view();
    let is_usable =
        cx.format_level >= FORMAT_LEVEL_LASTING_UNDOS && record.has_content() && !record.is_damaged;
    let Some(head) = record.head.filter(|_| is_usable) else { return Ok(()) };
    let last = view.key_versions_of(key, &from.name)?.and_then(|versions| versions.periods.last()?.version);
    let last = last.map(|version| view.version_order(&from.name, version)).transpose()?;
    let is_first = last != Some(view.version_order(&from.name, from.version)?)
        || before.checkpoints.template.as_ref() != Some(&from.name)
        || !before.is_current(record.generation.epoch)
        || matches!(head.kind, SaveKind::Import | SaveKind::Restore);
    if !is_first {
        return Ok(());
    }
    let template = match view.template_version(&from.name, from.version)? {
        Some(stored) => Some(stored.template),
        None => view.template(&from.name)?.map(|current| current.template),
    };
    if template.is_some_and(|it| it.launch.options().ready == Some(ReadyCheck::None)) {
        return Ok(());
    }
    put_undo(cx, key, &Undo { backend_id, generation: record.generation, save: head.id })
}

/// Returns the save that undoing the key's failed start would restore. Returns `None` at the older format
/// levels, which do not keep that save from being deleted.
pub(super) fn lasting_undo_point(cx: &Context, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
    if cx.format_level < FORMAT_LEVEL_LASTING_UNDOS { Ok(None) } else { cx.view().undo_point(key) }
}

/// Stores the record for rolling back a key's failed start, and deletes some obsolete ones of other keys.
pub(crate) fn put_undo(cx: &mut Context, key: &KeyConfig, undo: &Undo) -> Result<(), StateError> {
    // From format level 6 on, check only a few rows for obsolete undos. They are rare, since an undo is
    // deleted once its backend serves or its save is restored.
    let checked = if cx.format_level < FORMAT_LEVEL_KEY_VERSIONS { UNDOS_MAX } else { UNDOS_CHECKED };
    let mut others = 0;
    for (other, earlier) in cx.view().undos(&[], checked)? {
        if cx.view().undo_subject(&other, &earlier)?.is_some() {
            others += 1;
        } else {
            delete_undo(cx, &other);
        }
    }
    if others < UNDOS_MAX {
        cx.put(Table::Undos, row_keys::key(key.as_name()), undo);
    }
    Ok(())
}

pub(crate) fn delete_undo(cx: &mut Context, key: &KeyConfig) {
    cx.txn.delete(Table::Undos, row_keys::key(key.as_name()));
}
