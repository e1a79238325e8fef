//! The records of keys' files and of their stores. [`holdfast_types::files`] has the rules.

use super::applier::Applier;
use crate::codec::{
    FORMAT_LEVEL_LATE_HOMES, FORMAT_LEVEL_PAGED_SAVES, FORMAT_LEVEL_UNSAVED_MOVES,
    FORMAT_LEVEL_UPLOADED_RESTORES,
};
use crate::command::{FilesAction, FilesCommand};
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::{FILES_AWAITED_MAX, FILES_CLAIM_MS_MIN, FILES_KEYS_MAX, FILES_STORES_MAX};
use crate::outcome::{Outcome, Refusal, Wakeup};
use crate::records::{BackupChange, DroneRecord, FilesStoreRecord, KeyChange, KeyHolder, RequiredSave};
use holdfast_types::KeyConfig;
use holdfast_types::files::{
    CLUSTER_STORE, ChangeContext, FilesChange, FilesRecord, Holding, Home, ReplicaId, Save, SaveFormat,
    Verdict,
};
use std::collections::BTreeSet;

/// What holds a key while an operator replaces its files.
pub const RESERVED_BY: &str = "holdfast files";

/// Why a drone's data directory will not come back.
#[derive(PartialEq)]
pub(super) enum Departure {
    DeclaredLost,
    /// Another directory has taken its name. Counts only before the take-over, by which the operator agrees.
    Replaced,
}

/// The entries of a record in `files_homes` and `files_collections`.
fn index_entries(record: &FilesRecord, row: &[u8]) -> impl Iterator<Item = (Table, Vec<u8>)> {
    let home = if record.is_open || record.is_damaged { record.home.as_ref() } else { None };
    let home = home.map(|home| (Table::FilesHomes, [home.data_id.as_bytes(), &[0], row].concat()));
    let due = record
        .collection
        .map(|due| (Table::FilesCollections, keys::collection(&record.store, due.at_ms, row)));
    home.into_iter().chain(due)
}

fn bytes(record: &FilesRecord) -> u64 {
    record.head.map_or(0, |head| head.bytes)
}

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// `replicas` have confirmed the save that the command names.
    pub(super) fn files(
        &mut self,
        FilesCommand { store: url, epoch, action }: &FilesCommand,
        replicas: &[ReplicaId],
    ) -> Result<Outcome, StateError> {
        let store = self.view().owned_files_store(url)?.filter(|store| store.epoch == *epoch);
        match (action, store) {
            (FilesAction::Own { awaited }, None) => self.own_store(url, *epoch, awaited),
            (FilesAction::Own { awaited }, Some(store)) => self.await_again(url, store, awaited),
            (FilesAction::Reserve { key }, _) => self.reserve(url, key),
            (FilesAction::Listed { .. }, None) => Ok(Outcome::Updated(false)),
            (FilesAction::Listed { data_id }, Some(mut store)) => {
                if store.awaited.contains(data_id) {
                    self.note_if_late(&mut store);
                }
                store.awaited.retain(|awaited| awaited != data_id);
                self.put_store(url, &store);
                Ok(Outcome::Updated(true))
            }
            (FilesAction::Change { key, .. } | FilesAction::Checkpoint { key, .. }, None) => {
                Ok(Outcome::Files(Verdict::Changed, Box::new(self.view().files(key)?.unwrap_or_default())))
            }
            (FilesAction::Change { key, drone, change }, Some(store)) => {
                self.change_files(url, store, key, drone.as_ref(), change, replicas)
            }
            (FilesAction::Checkpoint { key, action }, Some(store)) => {
                self.checkpoint(url, store, key, action, replicas)
            }
            (FilesAction::Code { template, action }, Some(store)) => {
                self.code(url, store, template, action, replicas)
            }
            (FilesAction::Code { .. }, None) => Ok(Outcome::Files(Verdict::Changed, Box::default())),
            (FilesAction::Move { key, from, head }, Some(store)) => {
                self.move_files(key, from, *head, (url, store), replicas)
            }
            (FilesAction::Adopt { key, save, may_have_lost }, _) if self.is_built_in(url) => {
                self.adopt(key, *save, *may_have_lost, replicas)
            }
            (FilesAction::Move { .. } | FilesAction::Adopt { .. }, _) => Ok(Outcome::Updated(false)),
        }
    }

    pub(super) fn backup(
        &mut self,
        target: &str,
        wall_ms: u64,
        change: &BackupChange,
    ) -> Result<Outcome, StateError> {
        let before = self.view().backups()?;
        let mut record = before.clone();
        record.change(target, wall_ms, change);
        if record != before {
            self.txn.put(Table::Meta, keys::BACKUPS.to_vec(), self.encode(&record));
        }
        Ok(Outcome::Updated(record != before))
    }

    fn put_store(&mut self, url: &str, store: &FilesStoreRecord) {
        self.txn.put(Table::FilesStores, url.into(), self.encode(store));
    }

    fn own_store(&mut self, url: &str, epoch: u64, awaited: &[String]) -> Result<Outcome, StateError> {
        let earlier = self.view().files_store(url)?;
        if earlier.is_none() && self.view().files_stores()?.len() >= FILES_STORES_MAX {
            return Ok(Outcome::Refused(Refusal::Full(format!(
                "the number of stores for files ({FILES_STORES_MAX})"
            ))));
        }
        let earlier = earlier.unwrap_or_default();
        if epoch <= earlier.epoch {
            return Ok(Outcome::Updated(false));
        }
        let cluster = self.cluster()?;
        let store = FilesStoreRecord {
            cluster_id: cluster.cluster_id.clone(),
            epoch,
            awaited: awaited.iter().take(FILES_AWAITED_MAX).cloned().collect(),
            awaited_until_ms: self.now_ms.saturating_add(cluster.ceiling_ms()),
            ..earlier
        };
        self.put_store(url, &store);
        Ok(Outcome::Updated(true))
    }

    fn note_if_late(&self, store: &mut FilesStoreRecord) {
        if self.format_level >= FORMAT_LEVEL_LATE_HOMES && store.is_settled(self.now_ms) {
            store.late_index = self.at.index;
        }
    }

    /// Handles a repeated take-over, which accepts newly known drones and gives up those that are gone.
    fn await_again(
        &mut self,
        url: &str,
        mut store: FilesStoreRecord,
        awaited: &[String],
    ) -> Result<Outcome, StateError> {
        if self.format_level < FORMAT_LEVEL_LATE_HOMES || awaited.is_empty() {
            return Ok(Outcome::Updated(false));
        }
        self.note_if_late(&mut store);
        let named: BTreeSet<&String> = awaited.iter().take(FILES_AWAITED_MAX).collect();
        if store.awaited.iter().any(|data_id| !named.contains(data_id)) {
            store.given_up_by = Some(store.cluster_id.clone());
        }
        store.awaited = named.into_iter().cloned().collect();
        store.awaited_until_ms = self.now_ms.saturating_add(self.cluster()?.ceiling_ms());
        self.put_store(url, &store);
        Ok(Outcome::Updated(true))
    }

    /// Stops waiting for a drone's data directory to bring files from an earlier epoch.
    pub(super) fn stop_awaiting(&mut self, drone: &DroneRecord, why: Departure) -> Result<(), StateError> {
        if self.format_level < FORMAT_LEVEL_LATE_HOMES {
            return Ok(());
        }
        let Some(data_id) = &drone.data_id else { return Ok(()) };
        let cluster_id = self.cluster()?.cluster_id.clone();
        for (url, mut store) in self.view().files_stores()? {
            // After a restore, the declaration may come before the take-over.
            let is_to_be_taken =
                store.cluster_id != cluster_id && drone.scheduling().condition.files_store() == Some(&url);
            if is_to_be_taken || (why == Departure::DeclaredLost && store.awaited.contains(data_id)) {
                store.awaited.retain(|awaited| awaited != data_id);
                store.given_up_by = Some(cluster_id.clone());
                self.put_store(&url, &store);
            }
        }
        Ok(())
    }

    /// Whether a restore may take a kept key. A pause is part of the key's record in that store, so a key
    /// without one needs none.
    fn yields_to_restore(&self, url: &str, key: &KeyConfig) -> Result<bool, StateError> {
        if self.format_level < FORMAT_LEVEL_UPLOADED_RESTORES {
            return Ok(false);
        }
        let record = self.view().files(key)?.filter(|record| record.store == url);
        Ok(record.is_none_or(|record| record.checkpoints.paused_by(self.now_ms).is_some()))
    }

    /// As a lock, for which a kept key must be suspended or paused.
    fn reserve(&mut self, url: &str, key: &KeyConfig) -> Result<Outcome, StateError> {
        let mut held = self.view().key(&key.namespace, &key.name)?;
        let rules = self.view().key_rules(&key.namespace, &key.name)?;
        let holder = match held.take_if(|held| held.expires_at_ms > self.now_ms).map(|held| held.holder) {
            Some(KeyHolder::Backend { id: name, .. } | KeyHolder::Program { name, .. }) => Some(name),
            None if rules.is_suspended || self.yields_to_restore(url, key)? => None,
            None => rules.keep.map(|keep| format!("template {}", keep.template)),
        };
        if let Some(refusal) = holder.map(|holder| Refusal::Held { holder }).or(self.keeps_keys_free()?) {
            return Ok(Outcome::Refused(refusal));
        }
        let lease = self.cluster()?.lease;
        let holder = KeyHolder::Program { name: RESERVED_BY.to_owned(), expiry_ms: lease.expiry_ms };
        let token = self.hold(key, held, holder, lease.expiry_ms, None)?;
        // A kept key that is resumed meanwhile must not be due before the lock has ended.
        self.kept_key_started(key, 0)?;
        Ok(Outcome::Locked { token, lease })
    }

    pub(super) fn change_files(
        &mut self,
        url: &str,
        mut store: FilesStoreRecord,
        key: &KeyConfig,
        drone: Option<&(i32, String)>,
        change: &FilesChange,
        replicas: &[ReplicaId],
    ) -> Result<Outcome, StateError> {
        let stored = self.view().files(key)?;
        // A key whose files were deleted may begin again in another store.
        let before = match stored.clone() {
            Some(record) if record.store == url => record,
            Some(record) if !record.is_deleted() => {
                return Ok(Outcome::Files(Verdict::Fenced, Box::new(record)));
            }
            _ => FilesRecord { store: url.to_owned(), ..FilesRecord::default() },
        };
        let now = self.change_context(&store, key, drone, &before)?;
        let mut record = before.clone();
        let verdict = record.change(change, &now);
        if record == before {
            return Ok(Outcome::Files(verdict, Box::new(record)));
        }
        self.update_checkpoints(key, change, &mut record)?;
        let unchanged = store.clone();
        if before.generation.epoch == 0 {
            if store.keys >= FILES_KEYS_MAX {
                return Ok(Outcome::Refused(Refusal::Full(format!(
                    "the number of keys in a store ({FILES_KEYS_MAX})"
                ))));
            }
            store.keys += 1;
        }
        if self.is_built_in(url) && !self.require_head(key, change, &mut record, replicas)? {
            return Ok(Outcome::Files(Verdict::Wait, Box::new(before)));
        }
        store.bytes = store.bytes.saturating_sub(bytes(&before)).saturating_add(bytes(&record));
        if matches!(change, FilesChange::Reopen { .. }) && !store.is_settled(self.now_ms) {
            // A drone with many working copies is not lost while it brings them.
            store.awaited_until_ms = self.now_ms.saturating_add(self.cluster()?.ceiling_ms());
        }
        if record.loss != before.loss
            && let Some(loss) = record.loss.as_ref()
        {
            store.losses += 1;
            let event = KeyChange::FilesResumed { drone: loss.drone.clone(), from: loss.resumed_from };
            self.key_event(&key.namespace, &key.name, record.generation.token, event)?;
        }
        if store != unchanged {
            self.put_store(url, &store);
        }
        self.put_files(key, stored.as_ref(), &record);
        self.settle_unsaved_alarm(&key.namespace, &key.name, None)?;
        if !now.is_held {
            // For starts that wait for the files.
            self.wake(Wakeup::KeyFreed { namespace: key.namespace.clone(), name: key.name.clone() });
        }
        Ok(Outcome::Files(verdict, Box::new(record)))
    }

    pub(super) fn put_files(&mut self, key: &KeyConfig, stored: Option<&FilesRecord>, record: &FilesRecord) {
        let row = keys::pair(&key.namespace, &key.name);
        for (table, entry) in stored.iter().flat_map(|stored| index_entries(stored, &row)) {
            self.txn.delete(table, entry);
        }
        for (table, entry) in index_entries(record, &row) {
            self.txn.put(table, entry, Vec::new());
        }
        self.txn.put(Table::Files, row, self.encode(record));
    }

    /// After a take-over the record may be missing, or have an earlier head than the store.
    fn move_files(
        &mut self,
        key: &KeyConfig,
        from: &str,
        head: Option<Save>,
        (url, mut store): (&str, FilesStoreRecord),
        replicas: &[ReplicaId],
    ) -> Result<Outcome, StateError> {
        let stored = self.view().files(key)?;
        let before = stored
            .clone()
            .unwrap_or_else(|| FilesRecord { store: from.to_owned(), ..FilesRecord::default() });
        let respond = |verdict, record| Ok(Outcome::Files(verdict, Box::new(record)));
        if before.store == url {
            return respond(Verdict::Done, before);
        }
        let mut source = match self.view().owned_files_store(from)? {
            Some(source) if source.epoch < store.epoch && before.store == from => source,
            _ => return respond(Verdict::Fenced, before),
        };
        let is_held =
            self.view().key(&key.namespace, &key.name)?.is_some_and(|it| it.expires_at_ms > self.now_ms);
        let may_stay_open =
            self.format_level >= FORMAT_LEVEL_UNSAVED_MOVES && before.is_current(source.epoch);
        if (before.is_open && !may_stay_open) || is_held || !source.awaited.is_empty() {
            return respond(Verdict::Unavailable, before);
        }
        let required = match self.view().required_save(key)? {
            Some(required) if self.is_built_in(from) => required,
            _ => RequiredSave::default(),
        };
        let head_id = head.map(|head| head.id);
        if before.head_by(source.epoch, head) != head || head_id < required.save.map(|save| save.id) {
            return respond(Verdict::Changed, before);
        }
        if self.is_built_in(url) && !self.is_confirmed(head, replicas)? {
            return respond(Verdict::Wait, before);
        }
        let mut record = before.clone();
        record.move_to(url, source.epoch, store.epoch, self.now_ms);
        if required.may_have_lost {
            record.note_lost_saves(head, self.now_ms);
        }
        if self.is_built_in(url) {
            record.collection = None;
            self.require(key, RequiredSave { save: head, ..RequiredSave::default() })?;
        } else if self.is_built_in(from) {
            self.require(key, RequiredSave { has_moved: true, ..RequiredSave::default() })?;
        }
        let keys = u64::from(before.generation.epoch > 0);
        source.keys = source.keys.saturating_sub(keys);
        source.bytes = source.bytes.saturating_sub(bytes(&before));
        store.keys += keys;
        store.bytes = store.bytes.saturating_add(bytes(&record));
        if source.given_up_by.as_ref() == Some(&source.cluster_id) && !before.is_current(source.epoch) {
            store.given_up_by.clone_from(&source.given_up_by);
        }
        self.put_store(from, &source);
        self.put_store(url, &store);
        self.put_files(key, stored.as_ref(), &record);
        respond(Verdict::Done, record)
    }

    fn adopt(
        &mut self,
        key: &KeyConfig,
        save: Option<Save>,
        may_have_lost: bool,
        replicas: &[ReplicaId],
    ) -> Result<Outcome, StateError> {
        if self.view().owned_files_store(CLUSTER_STORE)?.is_some() || !self.is_confirmed(save, replicas)? {
            return Ok(Outcome::Updated(false));
        }
        let stored = self.view().files(key)?;
        if stored.as_ref().is_some_and(|record| record.store != CLUSTER_STORE) {
            // The key may have moved back since the backup, so its saves stay until an operator moves or
            // deletes it.
            return Ok(Outcome::Updated(true));
        }
        let earlier = self.view().required_save(key)?.unwrap_or_default();
        let save = [save, earlier.save].into_iter().flatten().max_by_key(|save| save.id);
        if let Some(stored) = stored.filter(|record| record.head_id() > save.map(|save| save.id)) {
            if !may_have_lost {
                return Ok(Outcome::Updated(false));
            }
            let record = FilesRecord { head: save, is_damaged: false, ..stored.clone() };
            if let Some(mut store) = self.view().files_store(CLUSTER_STORE)? {
                store.bytes = store.bytes.saturating_sub(bytes(&stored)).saturating_add(bytes(&record));
                self.put_store(CLUSTER_STORE, &store);
            }
            self.put_files(key, Some(&stored), &record);
        }
        let may_have_lost = may_have_lost || earlier.may_have_lost;
        self.require(key, RequiredSave { save, may_have_lost, ..RequiredSave::default() })?;
        Ok(Outcome::Updated(true))
    }

    fn change_context(
        &self,
        store: &FilesStoreRecord,
        key: &KeyConfig,
        drone: Option<&(i32, String)>,
        record: &FilesRecord,
    ) -> Result<ChangeContext, StateError> {
        let view = self.view();
        let now_ms = self.now_ms;
        let lease = self.cluster()?.lease;
        let caller = match drone {
            Some((id, data_id)) => view.drone(*id)?.filter(|it| it.data_id.as_ref() == Some(data_id)),
            None => None,
        };
        let caller_format = match &caller {
            Some(caller) => caller.scheduling().condition.files_format(),
            None if drone.is_none() && self.format_level >= FORMAT_LEVEL_PAGED_SAVES => SaveFormat::V2,
            None => SaveFormat::V1,
        };
        let caller = caller.zip(drone).map(|(it, (_, data_id))| Home {
            cluster: it.cluster,
            drone: it.name,
            data_id: data_id.clone(),
            since_ms: now_ms,
        });
        let held = view.key(&key.namespace, &key.name)?.filter(|held| held.expires_at_ms > now_ms);
        let mut ttl_ms = lease.expiry_ms;
        let holding = match held.as_ref().map(|held| (held.token, &held.holder)) {
            Some((token, KeyHolder::Backend { id, .. })) => {
                let backend = view.known_backend(id)?;
                let is_callers =
                    caller.as_ref().is_some_and(|it| backend.drone.data_id.as_ref() == Some(&it.data_id));
                // The drone may have been replaced by an older version since the backend was placed on it.
                let files = backend.start.and_then(|start| start.files);
                let files = files.filter(|files| is_callers && files.needed_format() <= caller_format);
                let on_loss = files.map(|files| files.on_loss);
                ttl_ms = lease.or_ttl(backend.ttl_ms).expiry_ms;
                on_loss.map(|_| Holding { token, on_loss, claim_ms: ttl_ms.max(FILES_CLAIM_MS_MIN) })
            }
            Some((token, KeyHolder::Program { name, .. })) if name == RESERVED_BY => {
                Some(Holding { token, on_loss: None, claim_ms: 0 })
            }
            Some(_) => None,
            None => {
                view.restoring_token(key, now_ms)?.map(|token| Holding { token, on_loss: None, claim_ms: 0 })
            }
        };
        Ok(ChangeContext {
            now_ms,
            index: self.at.index,
            epoch: store.epoch,
            handover: store.handover(now_ms, self.format_level, holding.map(|it| it.token)),
            caller,
            caller_format,
            is_held: held.is_some(),
            holding,
            home: view.home_state(record, ttl_ms, now_ms)?,
        })
    }
}
