//! Reads a backup, and stores its index.

use super::check::finding;
use super::index::{BackupGeneration, GenerationIndex};
use super::kept::{KeptSaves, SaveHold};
use crate::backup::backups::name_of;
use crate::budget::blocking;
use crate::store::error::{FilesError, Result};
use crate::store::objects::{Folder, ObjectName};
use crate::store::retry::RequestKind::Read;
use crate::store::{KeyStore, Store};
use crate::transfer::disk::remove_tree;
use crate::transfer::history::{marked_deletion, saves_in};
use holdfast_types::files::SaveId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// A backup's index is stored twice, since it cannot be repaired from the store that is backed up.
const INDEX_COPIES: [u64; 2] = [1, 2];

/// Lists the index's stored copies in ascending order. Omits other objects, so that cleanup spares them.
async fn list_indexes(store: &Store) -> Result<Vec<(u64, u64)>> {
    let mut names = store.numbered_objects(&Folder::Generations).await?;
    names.retain(|(_, copy)| INDEX_COPIES.contains(copy));
    Ok(names)
}

/// A snapshot of the target of `holdfast files backup`, taken when it was opened.
#[derive(Debug)]
pub struct Backup {
    pub(super) store: Store,
    pub(super) index: Mutex<GenerationIndex>,
    /// The serial number and the copy number of each stored index, in ascending order.
    stored: Vec<(u64, u64)>,
    /// How long old generations are kept. `Some(0)` is an explicit choice, and `None` means the default.
    pub(super) retention_ms: Option<u64>,
    pub(super) index_damage: Option<String>,
}

impl Backup {
    /// Reads the backup's index. If no copy is intact, the backup has no generations or checkpoint names.
    pub async fn open(store: &Store) -> Result<Self> {
        if store.claims().await?.is_empty() {
            let mount = if store.directory().is_some() { ", and that its storage is mounted" } else { "" };
            let url = store.url();
            return Err(FilesError::Invalid(format!("{url} has no backup of files; check the URL{mount}")));
        }
        loop {
            let stored = list_indexes(store).await?;
            let mut newest = None;
            let mut intact = 0;
            for &(serial, copy) in &stored {
                let read = finding(store.read(&Folder::Generations, &name_of(serial, copy), None).await)?;
                if let Some(bytes) = read.ok().filter(|bytes| GenerationIndex::is_intact(bytes)) {
                    newest = Some(bytes);
                    intact += 1;
                }
            }
            if intact < stored.len() && list_indexes(store).await? != stored {
                // A backup run has replaced the index meanwhile, so try again.
                continue;
            }
            let mut index = blocking(move || {
                newest.map_or(Ok(GenerationIndex::default()), |it| GenerationIndex::decode(&it))
            })
            .await?;
            // Treat a retention of 0 in the index as unset, since version 0.7 writes 0 for that too.
            let retention_ms = store.backup_retention().await?.or(Some(index.keep_ms).filter(|ms| *ms > 0));
            index.keep_ms = retention_ms.unwrap_or(0);
            let is_expected = !stored.is_empty() || index.keep_ms > 0;
            let index_damage = (is_expected && intact < INDEX_COPIES.len()).then(|| {
                format!(
                    "only {intact} of the {} copies of the index in generations/ can be read",
                    INDEX_COPIES.len()
                )
            });
            let index = Mutex::new(index);
            return Ok(Self { store: store.clone(), index, stored, retention_ms, index_damage });
        }
    }

    /// Returns how long old generations are kept, or 0 if no period is recorded.
    pub fn keep_ms(&self) -> u64 {
        self.index.lock().keep_ms
    }

    /// Returns the generations, oldest first.
    pub fn generations(&self) -> Vec<BackupGeneration> {
        self.index.lock().generations.clone()
    }

    /// Returns the keys in the index, and all other keys that have a readable manifest.
    pub async fn keys(&self) -> Result<Vec<KeyStore>> {
        let mut keys = Vec::new();
        for (namespace, names) in &self.index.lock().keys {
            keys.extend(names.keys().map(|name| self.store.key(namespace, name)));
        }
        let others = self.store.other_keys(keys.clone().into_iter()).await?;
        keys.extend(others);
        Ok(keys)
    }

    /// Returns the backup's saves of `key`, including complete saves that its index does not list.
    pub async fn saves(&self, key: &KeyStore) -> Result<KeptSaves> {
        self.saves_in(key, &key.list().await?).await
    }

    pub(super) async fn saves_in(&self, key: &KeyStore, listing: &[(ObjectName, u64)]) -> Result<KeptSaves> {
        let mut kept = self.recorded(key);
        let now = self.index.lock().next_stamp();
        let hold = Some(SaveHold::Since(now.clock_ms));
        let known = kept.largest_id();
        for id in saves_in(listing).into_iter().filter(|id| Some(*id) > known) {
            kept.unreadable = None;
            match (finding(key.listed_save(id, listing).await)?, marked_deletion(listing, id)) {
                (Ok(manifest), _) => kept.advance(manifest.save, &manifest.earlier, hold, now),
                (Err(_), Some(deletion)) => kept.advance(deletion, &[], hold, now),
                (Err(why), None) if known.is_none() => kept.unreadable = Some((id, why)),
                // Skip an incomplete save. An interrupted run copied its manifest only for the chunks in it.
                (Err(_), None) => {}
            }
        }
        if kept.largest_id() > known && self.keep_ms() == 0 {
            // Drop indexed saves that are gone: version 0.5 deletes earlier saves without updating the index.
            for save in kept.newest_first().iter().filter(|save| Some(save.id) <= known) {
                if finding(key.listed_save(save.id, listing).await)?.is_err() {
                    kept.saves.retain(|it| it.save.id != save.id);
                }
            }
        }
        Ok(kept)
    }

    pub(super) fn recorded(&self, key: &KeyStore) -> KeptSaves {
        let (namespace, name) = key.names();
        let index = self.index.lock();
        let recorded = index.keys.get(namespace).and_then(|names| names.get(name));
        recorded.cloned().unwrap_or_else(|| KeptSaves::new(index.next_stamp()))
    }

    pub(super) fn record(&self, key: &KeyStore, kept: KeptSaves) {
        let (namespace, name) = key.names();
        let mut index = self.index.lock();
        let names = index.keys.entry(namespace.to_owned()).or_default();
        if kept.saves.is_empty() {
            names.remove(name);
        } else {
            names.insert(name.to_owned(), kept);
        }
    }

    /// Reads all saves of `key`, and returns the cause for each save that cannot be restored.
    pub async fn verify_key(&self, key: &KeyStore) -> Result<BTreeMap<SaveId, String>> {
        let kept = self.saves(key).await?;
        let mut read = key.read_saves(kept.saves.iter().map(|it| it.save.id).collect(), None).await?;
        read.damage.extend(kept.unreadable);
        Ok(read.damage)
    }

    /// Verifies the parts of the backup that belong to no key, such as its index. Returns the problems found.
    pub async fn verify_rest(&self, keys: &[KeyStore]) -> Result<Vec<String>> {
        let mut problems = Vec::from_iter(self.index_damage.clone());
        let generations = self.generations();
        let mut numbers = BTreeSet::from_iter(self.store.controller_backups().await?);
        numbers.extend(generations.iter().filter_map(|generation| generation.controllers));
        for number in numbers {
            problems.extend(finding(self.store.get_controller_backup(number, std::io::sink()).await)?.err());
        }
        // Report unknown key folders only if the backup has no index. With an index, they are just leftovers
        // of an interrupted run.
        if generations.is_empty()
            && let Some(bucket) = &self.store.bucket
        {
            let known: HashSet<String> = keys.iter().map(|key| key.folder.path()).collect();
            let folders = self.store.retried(Read, || bucket.key_folders()).await?;
            let unknown = folders.iter().filter(|path| !known.contains(*path));
            problems.extend(unknown.map(|path| format!("{path} has no readable manifest")));
        }
        Ok(problems)
    }

    /// Removes a key from all generations, and returns whether it was in any. No backup may be running.
    pub async fn erase(&mut self, key: &KeyStore) -> Result<bool> {
        let objects: Vec<ObjectName> = key.list().await?.into_iter().map(|(name, _)| name).collect();
        let is_recorded = !self.recorded(key).saves.is_empty();
        let is_found = is_recorded || !objects.is_empty();
        key.delete_objects(objects).await?;
        if let Some(folder) = self.store.directory().map(|root| root.join(key.folder.path())) {
            // Remove the whole folder, which may hold a temporary file from an interrupted write.
            let remove = move || remove_tree(&folder).map_err(|error| FilesError::Store(error.to_string()));
            self.store.counted(blocking(remove)).await?;
        }
        if is_recorded {
            self.record(key, KeptSaves::default());
            self.store_index().await?;
        }
        Ok(is_found)
    }

    /// Fails if another backup run has written an index. The backup lock does not exclude runs that reach the
    /// same target by another URL.
    pub(super) async fn check_unchanged(&self) -> Result<()> {
        let listed = list_indexes(&self.store).await?;
        if listed.iter().all(|name| self.stored.contains(name)) {
            return Ok(());
        }
        let url = self.store.url();
        Err(FilesError::NotOwner(format!(
            "another backup has written to {url} meanwhile; use the same URL everywhere"
        )))
    }

    pub(super) async fn store_index(&mut self) -> Result<()> {
        self.check_unchanged().await?;
        self.store.create_private(&Folder::Generations).await?;
        let bytes = self.index.get_mut().encode()?;
        let outdated = self.stored.clone();
        let serial = outdated.last().map_or(1, |(serial, _)| serial.saturating_add(1));
        for copy in INDEX_COPIES {
            // Record the object before writing it, since a failed write may still have happened.
            self.stored.push((serial, copy));
            self.store.write(&Folder::Generations, &name_of(serial, copy), vec![bytes.clone()]).await?;
        }
        for (serial, copy) in outdated {
            self.store.delete(&Folder::Generations, &name_of(serial, copy)).await?;
            self.stored.retain(|stored| *stored != (serial, copy));
        }
        Ok(())
    }
}
