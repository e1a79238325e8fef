//! What keeps a new version from harming a key's files.
//!
//! ```text
//!   old backend ends ─▶ its final save ─▶ trial's backend ─▶ ready: its writes stay
//!                                                  └─▶ ends, never ready ─▶ its final save ─▶ undo ─▶ next backend
//! ```
//!
//! The undo restores the save from before the trial. It discards no acknowledged write: that save had closed
//! the record, no proxy routes to a backend that is not ready, and the undo is void as soon as anyone else
//! has opened or replaced the files. Every wait here ends with cluster time alone.
//!
//! Other keys that get the version have no undo. They wait for the final save too, so that an operator can
//! restore it.

use super::{Need, View, read};
use crate::codec::{FORMAT_LEVEL_SAVED_DEPLOYS, FORMAT_LEVEL_UNDO, decode};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{TRIAL_SAVE_WAIT_MS, UNDO_WAIT_MS, UNDOS_MAX};
use crate::outcome::Refusal;
use crate::records::{BackendRecord, Undo};
use holdfast_types::files::{FilesRecord, HomeState, SaveId, SaveProblemKind};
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

fn changed_at_ms(backend: &BackendRecord) -> u64 {
    backend.history.last().map_or(0, |(at_ms, _)| *at_ms)
}

fn has_ended(backend: &BackendRecord) -> bool {
    backend.state().status() == BackendStatus::Terminated
}

impl<R: ReadState> View<R> {
    /// All rows of `undos`, including void ones.
    pub(crate) fn undos(&self) -> Result<Vec<(KeyConfig, Undo)>, StateError> {
        let decoded = |(row, undo): &(Vec<u8>, Vec<u8>)| {
            let (namespace, name) = keys::split_pair(row).ok_or_else(|| damaged("a key of undos"))?;
            let key =
                KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag: String::new() };
            Ok((key, decode(undo)?))
        };
        self.0.scan(Table::Undos, &[], None, UNDOS_MAX)?.iter().map(decoded).collect()
    }

    pub(crate) fn undo(&self, key: &KeyConfig) -> Result<Option<Undo>, StateError> {
        read(&self.0, Table::Undos, &keys::pair(&key.namespace, &key.name))
    }

    /// The save to which a trial may still take the key back.
    pub fn undo_point(&self, key: &KeyConfig) -> Result<Option<SaveId>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        Ok(self.undo_subject(key, &undo)?.map(|_| undo.save))
    }

    /// The backend of an undo and its key's files. `None` if the undo is void, which it then remains.
    pub(crate) fn undo_subject(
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

    /// The restore that a free key needs, once the trial's changes are in the history or cannot get there.
    pub fn due_undo(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<DueUndo>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        let Some((backend, record)) = self.undo_subject(key, &undo)? else { return Ok(None) };
        let is_held = self.key(&key.namespace, &key.name)?.is_some_and(|held| held.expires_at_ms > now_ms);
        if is_held || !has_ended(&backend) || self.is_being_saved(&record, &backend, now_ms)? {
            return Ok(None);
        }
        Ok(Some(DueUndo {
            key: key.clone(),
            store: record.store,
            // No holder has this token: tokens are log indexes, and the backend opened the record in a
            // separate entry.
            token: backend.token.saturating_add(1),
            save: undo.save,
        }))
    }

    pub fn due_undos(&self, now_ms: u64) -> Result<Vec<DueUndo>, StateError> {
        self.undos()?.iter().filter_map(|(key, _)| self.due_undo(key, now_ms).transpose()).collect()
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

    /// Why a start with files must wait because of a change of version. If a trial's refusal is not brief, the
    /// proposer starts the current version instead.
    pub(super) fn held_back_by_deploy(
        &self,
        key: &KeyConfig,
        record: &FilesRecord,
        need: &Need,
        now_ms: u64,
    ) -> Result<Option<Refusal>, StateError> {
        if self.format_level()? < FORMAT_LEVEL_UNDO {
            return Ok(None);
        }
        if let Some(undo) = self.undo(key)?
            && let Some((backend, _)) = self.undo_subject(key, &undo)?
            && record.generation == undo.generation
            && (!has_ended(&backend) || now_ms < changed_at_ms(&backend).saturating_add(UNDO_WAIT_MS))
        {
            let cause =
                format!("a version on trial never became ready, so save {} is being restored", undo.save);
            return Ok(Some(Refusal::FilesUnavailable { cause, is_brief: true }));
        }
        if !record.is_open || !(need.is_trial || need.changes_version) {
            return Ok(None);
        }
        let last = self.last_backend(key)?.map(|(_, last)| last);
        let is_brief = match &last {
            Some(last) => self.is_being_saved(record, last, now_ms)?,
            None => false,
        };
        let cause = if need.is_trial {
            "a version on trial starts only after the previous backend's final save"
        } else if is_brief
            // No other version can start instead, so the wait must have a deadline.
            && last.as_ref().is_some_and(has_ended)
            && self.format_level()? >= FORMAT_LEVEL_SAVED_DEPLOYS
        {
            "another version starts after the previous backend's final save"
        } else {
            return Ok(None);
        };
        Ok(Some(Refusal::FilesUnavailable { cause: cause.to_owned(), is_brief }))
    }
}
