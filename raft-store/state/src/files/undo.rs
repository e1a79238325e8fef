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
//! A key without a [recorded version](crate::templates::KeyVersions) has an undo only in a trial, and waits for it only for a while.

use super::limits::{TRIAL_SAVE_WAIT_MS, UNDOS_CHECKED, UNDOS_MAX};
use super::reads::FileReads;
use super::records::Undo;
use crate::backends::{BackendReads, BackendRecord};
use crate::entry::Context;
use crate::templates::Template;
use easy_ext::ext;
use holdfast_keys::KeyReads;
use holdfast_tables::codec::decode;
use holdfast_tables::old_levels::{FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_UNDO};
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::files::{FilesRecord, Generation, HomeState, SaveId, SaveProblemKind};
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

    /// The first `limit` rows of `undos`, including void ones.
    fn undos(&self, limit: usize) -> Result<Vec<(KeyConfig, Undo)>, StateError> {
        let decoded = |(row, undo): &(Vec<u8>, Vec<u8>)| {
            let (namespace, name) = row_keys::split_pair(row).ok_or_else(|| damaged("a key of undos"))?;
            let key =
                KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag: String::new() };
            Ok((key, decode(undo)?))
        };
        self.0.scan(Table::Undos, &[], None, limit)?.iter().map(decoded).collect()
    }

    fn undo(&self, key: &KeyConfig) -> Result<Option<Undo>, StateError> {
        self.read(Table::Undos, &row_keys::pair(&key.namespace, &key.name))
    }

    /// The save to which an undo may still take the key back.
    fn undo_point(&self, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        Ok(self.undo_subject(key, &undo)?.map(|_| undo.save))
    }

    /// The backend of an undo and its key's files. `None` if the undo is void, which it then remains.
    fn undo_subject(
        &self,
        key: &KeyConfig,
        undo: &Undo,
    ) -> Result<Option<(BackendRecord, FilesRecord)>, StateError> {
        let Some((backend, record)) = self.backend(&undo.backend_id)?.zip(self.files(key)?) else {
            return Ok(None);
        };
        let epoch = self.owned_files_store(&record.store)?.map(|store| store.epoch);
        let may_still_open = !has_ended(&backend) && record.generation < undo.generation;
        let is_valid = backend.token == undo.generation.token
            && !backend.may_have_served()
            && epoch == Some(undo.generation.epoch)
            && (record.generation == undo.generation || may_still_open);
        Ok(is_valid.then_some((backend, record)))
    }

    /// The restore that a free key needs, once the failed start's changes are in the history or cannot get there.
    fn due_undo(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<DueUndo>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        let Some((backend, record)) = self.undo_subject(key, &undo)? else { return Ok(None) };
        let is_held = self.key(&key.namespace, &key.name)?.is_some_and(|held| held.expires_at_ms > now_ms);
        if is_held || !has_ended(&backend) || self.is_being_saved(&record, &backend, now_ms)? {
            return Ok(None);
        }
        Ok(Some(DueUndo {
            key: key.clone(),
            store: record.store,
            token: undo.restoring_token(),
            save: undo.save,
        }))
    }

    fn due_undos(&self, now_ms: u64) -> Result<Vec<DueUndo>, StateError> {
        self.undos(UNDOS_MAX)?.iter().filter_map(|(key, _)| self.due_undo(key, now_ms).transpose()).collect()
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

/// Also deletes rows that have become void.
pub(crate) fn put_undo(cx: &mut Context, key: &KeyConfig, undo: &Undo) -> Result<(), StateError> {
    // From format level 6 on nearly every row is deleted when its backend serves or its files are restored.
    let checked = if cx.format_level < FORMAT_LEVEL_KEY_VERSIONS { UNDOS_MAX } else { UNDOS_CHECKED };
    let mut others = 0;
    for (other, earlier) in cx.view().undos(checked)? {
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
