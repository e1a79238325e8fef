//! What keeps a new version from harming a key's files.
//!
//! ```text
//!   old backend ends ─▶ its final save ─▶ first backend of the version ─▶ ready: its writes stay
//!                                                  └─▶ ends, never ready ─▶ its final save ─▶ undo ─▶ next backend
//! ```
//!
//! The undo restores the save from before that start. It discards no acknowledged write: that save had closed
//! the record, no proxy routes to a backend that is not ready, and the undo is void as soon as anyone else
//! has opened or replaced the files.
//!
//! A start that changes a key's version gets its undo when it is scheduled. Any other first start gets one when it
//! opens the files, because after a take-over only its drone knows the save.

use super::limits::{TRIAL_SAVE_WAIT_MS, UNDOS_CHECKED, UNDOS_MAX};
use super::reads::FileReads;
use super::records::Undo;
use crate::backends::{BackendReads, BackendRecord, BackendTemplate};
use crate::entry::Context;
use crate::templates::{KeyVersionReads, Template, TemplateReads, VersionReads};
use easy_ext::ext;
use holdfast_keys::KeyReads;
use holdfast_tables::codec::{FORMAT_LEVEL_LASTING_UNDOS, decode};
use holdfast_tables::old_levels::{FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_UNDO};
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::files::{FilesRecord, Generation, HomeState, SaveId, SaveKind, SaveProblemKind};
use holdfast_types::run_options::ReadyCheck;
use holdfast_types::{BackendStatus, KeyConfig};

/// A restore that a drone is to make now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueUndo {
    pub key: KeyConfig,
    /// The URL of the key's store.
    pub store: String,
    /// While the undo is due, this token may replace the files as that of a lock may.
    pub token: u64,
    pub save: SaveId,
}

#[ext(UndoReads)]
pub impl<R: ReadState> View<R> {
    /// The token under which a drone is to restore the files of a free key: that of a pause once they are
    /// saved, or that of an undo.
    fn restoring_token(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<u64>, StateError> {
        let closed = self.files(key)?.filter(|record| !record.is_open);
        match closed.and_then(|record| record.checkpoints.paused_by(now_ms)) {
            Some(token) => Ok(Some(token)),
            None => Ok(self.due_undo(key, now_ms)?.map(|undo| undo.token)),
        }
    }

    /// Up to `limit` rows of `undos` from the row `start` on, including void ones.
    fn undos(&self, start: &[u8], limit: usize) -> Result<Vec<(KeyConfig, Undo)>, StateError> {
        let decoded = |(row, undo): &(Vec<u8>, Vec<u8>)| {
            let (namespace, name) = row_keys::split_pair(row).ok_or_else(|| damaged("a key of undos"))?;
            let key =
                KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag: String::new() };
            Ok((key, decode(undo)?))
        };
        self.0.scan(Table::Undos, start, None, limit)?.iter().map(decoded).collect()
    }

    fn undo(&self, key: &KeyConfig) -> Result<Option<Undo>, StateError> {
        self.read(Table::Undos, &row_keys::pair(&key.namespace, &key.name))
    }

    /// The save to which an undo may still take the key back.
    fn undo_point(&self, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        Ok(self.undo_subject(key, &undo)?.map(|_| undo.save))
    }

    /// The backend of an undo, unless its record was swept, and its key's files. `None` if the undo is void.
    fn undo_subject(
        &self,
        key: &KeyConfig,
        undo: &Undo,
    ) -> Result<Option<(Option<BackendRecord>, FilesRecord)>, StateError> {
        let Some(record) = self.files(key)? else { return Ok(None) };
        let backend = self.backend(&undo.backend_id)?.filter(|it| it.token == undo.generation.token);
        let has_opened = record.generation == undo.generation;
        let is_needed = match &backend {
            Some(backend) => {
                let may_still_open = !has_ended(backend) && record.generation < undo.generation;
                !backend.may_have_served() && (has_opened || may_still_open)
            }
            // The end of a backend that has served deletes its undo. Below format level 6 it did not, and a key
            // whose files were last opened there has no versions.
            None => {
                has_opened
                    && self.format_level()? >= FORMAT_LEVEL_LASTING_UNDOS
                    && self.key_versions(key)?.is_some()
            }
        };
        let epoch = self.owned_files_store(&record.store)?.map(|store| store.epoch);
        Ok((is_needed && epoch == Some(undo.generation.epoch)).then_some((backend, record)))
    }

    /// The restore that a free key needs, once the failed start's changes are in the history or cannot get there.
    fn due_undo(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<DueUndo>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        let Some((backend, record)) = self.undo_subject(key, &undo)? else { return Ok(None) };
        let is_held = self.key(&key.namespace, &key.name)?.is_some_and(|held| held.expires_at_ms > now_ms);
        let may_write = match &backend {
            Some(backend) => !has_ended(backend) || self.is_being_saved(&record, backend, now_ms)?,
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

    /// The undos that are due among [`UNDOS_MAX`] rows from `start` on, and the `start` of the next call, which is
    /// empty after the last row. Undos that keep failing therefore hold up no others.
    fn due_undos(&self, start: &[u8], now_ms: u64) -> Result<(Vec<DueUndo>, Vec<u8>), StateError> {
        let rows = self.undos(start, UNDOS_MAX)?;
        let last = rows.get(UNDOS_MAX - 1).map(|(key, _)| row_keys::pair(&key.namespace, &key.name));
        let due = rows.iter().filter_map(|(key, _)| self.due_undo(key, now_ms).transpose());
        Ok((due.collect::<Result<_, _>>()?, last.map(row_keys::after).unwrap_or_default()))
    }

    /// Whether the final save of `last` is worth waiting for.
    fn is_being_saved(
        &self,
        record: &FilesRecord,
        last: &BackendRecord,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        let ttl_ms = self.cluster()?.map_or(0, |cluster| cluster.lease.or_ttl(last.ttl_ms).expiry_ms);
        Ok(record.is_open
            && (record.save_problem.is_none() || record.has_save_problem(SaveProblemKind::Pending))
            && (!has_ended(last) || now_ms < changed_at_ms(last).saturating_add(TRIAL_SAVE_WAIT_MS))
            && self.home_state(record, ttl_ms, now_ms)? == HomeState::Present)
    }
}

/// How to undo the writes of the backend that this entry starts. `None` if it has no files, if they
/// have no complete save, or if it will count as ready from its start.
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
    // The store may have a newer save than a record from a backup knows.
    let is_complete = record.is_current(store.epoch) && !record.is_open && !record.is_damaged;
    let generation = Generation { epoch: store.epoch, token: cx.at.index };
    let save = if is_complete { record.head_id() } else { None };
    Ok(save.map(|save| Undo { backend_id: backend_id.to_owned(), generation, save }))
}

/// Gives an undo to a backend whose working copy equals the head, unless its version was the last to have the files.
/// The backend has made `record` of `before` by opening it.
pub(super) fn guard_first_start(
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

/// The save of the key's undo, for the rules that keep the undo possible. `None` below their format level.
pub(super) fn lasting_undo_point(cx: &Context, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
    if cx.format_level < FORMAT_LEVEL_LASTING_UNDOS { Ok(None) } else { cx.view().undo_point(key) }
}

/// Also deletes rows that have become void.
pub(crate) fn put_undo(cx: &mut Context, key: &KeyConfig, undo: &Undo) -> Result<(), StateError> {
    // From format level 6 on nearly every row is deleted when its backend serves or its files are restored.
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
        cx.txn.put(Table::Undos, row_keys::pair(&key.namespace, &key.name), cx.encode(undo));
    }
    Ok(())
}

pub(crate) fn delete_undo(cx: &mut Context, key: &KeyConfig) {
    cx.txn.delete(Table::Undos, row_keys::pair(&key.namespace, &key.name));
}

pub(crate) fn changed_at_ms(backend: &BackendRecord) -> u64 {
    backend.history.last().map_or(0, |(at_ms, _)| *at_ms)
}

pub(crate) fn has_ended(backend: &BackendRecord) -> bool {
    backend.state().status() == BackendStatus::Terminated
}
