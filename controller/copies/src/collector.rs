//! Garbage-collects this replica: deletes objects that no kept save needs, and abandoned uploads.
//!
//! Every key is collected an hour after a save, and [a busy one](crate::busy_keys) also after a minute.

use crate::busy_keys::{BUSY_DELAY, BUSY_SAVES, BusyKeys};
use crate::completer::Completer;
use crate::disk::Disk;
use crate::error::{ReplicaError, Result};
use crate::own::ReplicaDirectory;
use crate::raft::{SCAN_ROWS, folder_of, key_of};
use crate::wire::SizeClass::Bulk;
use holdfast_files::{Folder, ObjectName};
use holdfast_keys::KeyReads;
use holdfast_state::files::{CopyReads, FileReads, RequiredSave};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_types::KeyConfig;
use holdfast_types::files::{Save, SaveId, SaveKind};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long an object outlives its last use, so that a download or an export that has begun can finish.
const DELAY: Duration = Duration::from_secs(3_600);
/// The shorter [`DELAY`] while the disk is low on space. [`crate::reclaimer`] does not wait at all.
const SHORT_DELAY: Duration = Duration::from_secs(60);
/// How long a collection may block its key's new saves while it waits for a save in progress.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
const TICK: Duration = Duration::from_millis(500);
/// The interval between collections of often-saved keys. Each attempt may briefly block the key's saves.
const BUSY_TICK: Duration = Duration::from_secs(5);
/// The batch size for deletions, so that a large collection is not mistaken for a hung disk.
const DELETIONS_AT_ONCE: usize = 32;

#[derive(Default)]
struct Queues {
    /// The keys queued for garbage collection, by log index. Each entry has the save before which garbage is
    /// deleted (`None` if the key moved to another store), and the time at which it was queued.
    anchors: BTreeMap<u64, (KeyConfig, Option<Save>, Instant)>,
    /// The log index under which each key is queued in `anchors`.
    anchored: HashMap<KeyConfig, u64>,
    /// The indexes in `anchors` of keys whose files were deleted, which are collected without delay.
    deletions: BTreeSet<u64>,
    /// Idle keys, by the time at which their next kept save expires.
    expiries: BTreeSet<(Instant, KeyConfig)>,
    /// Keys to check for abandoned uploads, earliest upload first.
    uploads: VecDeque<(Instant, KeyConfig)>,
    uploaded: HashSet<KeyConfig>,
}

pub(crate) struct Collector {
    completer: Arc<Completer>,
    queues: Mutex<Queues>,
    busy_keys: Mutex<BusyKeys>,
}

impl Collector {
    pub fn new(completer: Arc<Completer>) -> Self {
        Self { completer, queues: Mutex::default(), busy_keys: Mutex::default() }
    }

    /// Queues a key for garbage collection up to a committed save. If the key is already queued, only a save
    /// that deletes its files replaces the queued one.
    pub fn note_save(&self, key: &KeyConfig, required: &RequiredSave) {
        if let Some(save) = required.save {
            self.schedule_if_busy(key, save);
        }
        let queues = &mut *self.queues.lock();
        let is_deletion = required.save.is_some_and(|save| save.kind == SaveKind::Delete);
        if (required.save.is_none() && !required.has_moved)
            || (queues.anchored.contains_key(key) && !is_deletion)
        {
            return;
        }
        if let Some(earlier) = queues.anchored.insert(key.clone(), required.index) {
            queues.anchors.remove(&earlier);
            queues.deletions.remove(&earlier);
        }
        queues.anchors.insert(required.index, (key.clone(), required.save, Instant::now()));
        queues.deletions.extend(is_deletion.then_some(required.index));
    }

    fn schedule_if_busy(&self, key: &KeyConfig, anchor: Save) {
        let path = folder_of(key).path();
        if let Some(usage) = self.completer.own.state.lock().contents.usage_mut(&path)
            && usage.new_saves >= BUSY_SAVES
            && anchor.kind != SaveKind::Delete
            && self.busy_keys.lock().schedule(key, anchor.id, Instant::now())
        {
            usage.new_saves = 0;
        }
    }

    /// Records that a client opened a save, if this read is at the start of the save's manifest.
    pub fn note_client_read(&self, folder: &Folder, name: &str, offset: u64) {
        if offset == 0
            && let Some(ObjectName { save, part: 0 }) = ObjectName::parse(name)
            && let Some(key) = key_of(folder)
            && self.required(&key).is_ok_and(|required| required.save.is_some())
        {
            self.busy_keys.lock().note_opened(key, save, Instant::now());
        }
    }

    /// Handles an upload that may have arrived after the key's files were deleted. If they were, queues
    /// the key for garbage collection, since no later save would cause the uploaded objects to be removed.
    pub fn note_late_upload(&self, key: &KeyConfig) {
        if let Ok(required) = self.required(key)
            && required.save.is_some_and(|save| save.kind == SaveKind::Delete)
        {
            self.note_save(key, &required);
        }
    }

    pub fn note_upload(&self, key: &KeyConfig) {
        let mut queues = self.queues.lock();
        if !queues.uploaded.contains(key) {
            queues.uploaded.insert(key.clone());
            queues.uploads.push_back((Instant::now(), key.clone()));
        }
    }

    pub async fn run(&self) {
        // Use separate loops, so that a busy key does not wait behind thousands of others.
        tokio::join!(self.run_hourly(), self.run_for_busy_keys());
    }

    async fn run_for_busy_keys(&self) {
        loop {
            tokio::time::sleep(BUSY_TICK).await;
            self.busy_keys.lock().expire_opened(Instant::now());
            let due = self.busy_keys.lock().due(Instant::now());
            for (key, anchor) in due {
                match self.collect_busy(&key, anchor).await {
                    Ok(()) => {}
                    Err(ReplicaError::Busy(_)) => continue,
                    Err(error) => tracing::debug!(key.namespace, key = key.name, %error, "not collected"),
                }
                self.busy_keys.lock().finish(&key);
                // Reschedule the key if it is busy again. Normally its next save does, but none may come.
                if let Ok(RequiredSave { save: Some(head), .. }) = self.required(&key)
                    && let Ok(Some(_)) = self.completer.find_complete(&key, head.id).await
                {
                    self.schedule_if_busy(&key, head);
                }
            }
        }
    }

    async fn collect_busy(&self, key: &KeyConfig, anchor: SaveId) -> Result<()> {
        let completer = &*self.completer;
        let raft = &completer.raft;
        // Do not collect at an old format level, where members may not report which saves are being read.
        let may_collect = raft.epoch()?.is_some() && raft.view().format_level()? >= FORMAT_LEVEL_MIN;
        if !may_collect || completer.find_complete(key, anchor).await?.is_none() {
            return Ok(());
        }
        let collecting = completer.begin_collection(key, Some(anchor), BARRIER_TIMEOUT).await?;
        let mut being_read = self.busy_keys.lock().opened(key);
        being_read.extend(&collecting.being_read);
        let collected = self.delete_garbage(key, anchor, &being_read, BUSY_DELAY).await;
        collecting.check_not_stopped()?;
        collected.map(drop)
    }

    async fn run_hourly(&self) {
        while let Err(error) = self.resume().await {
            tracing::error!(%error, "failed to read the keys due for garbage collection");
            tokio::time::sleep(SHORT_DELAY).await;
        }
        loop {
            tokio::time::sleep(TICK).await;
            // Collect nothing until this cluster owns the store, which may hold another cluster's only copy.
            if let Ok(Some(epoch)) = self.completer.raft.epoch() {
                self.collect_due(epoch).await;
            }
            let first =
                self.queues.lock().anchors.first_key_value().map(|(index, _)| index.saturating_sub(1));
            let marker = &mut self.completer.own.state.lock().marker;
            marker.collected = marker.complete.min(first.unwrap_or(u64::MAX));
        }
    }

    /// Requeues the keys that were awaiting collection when the directory was last open.
    async fn resume(&self) -> Result<()> {
        let raft = &self.completer.raft;
        let marker = self.completer.own.state.lock().marker.clone();
        let mut after = marker.collected;
        while after < marker.complete {
            let rows = raft.view().saved_after(after, SCAN_ROWS)?;
            after = rows.last().map_or(u64::MAX, |(index, _)| *index);
            for (_, key) in rows.iter().filter(|(index, _)| *index <= marker.complete) {
                self.note_current(key)?;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn required(&self, key: &KeyConfig) -> Result<RequiredSave> {
        Ok(self.completer.raft.view().required_save(key)?.unwrap_or_default())
    }

    fn note_current(&self, key: &KeyConfig) -> Result<()> {
        self.required(key).map(|required| self.note_save(key, &required))
    }

    fn delay(&self) -> Duration {
        if self.completer.own.state.lock().space.is_short { SHORT_DELAY } else { DELAY }
    }

    async fn collect_due(&self, epoch: u64) {
        let failed =
            |key: &KeyConfig, error| tracing::debug!(key.namespace, key = key.name, %error, "not collected");
        let began = Instant::now();
        while let Some((key, anchor)) = self.due_anchor(began) {
            if let Err(error) = self.collect(&key, anchor).await {
                failed(&key, error);
                drop(self.note_current(&key));
            }
        }
        while let Some(key) = self.due_expiry() {
            drop(self.note_current(&key));
        }
        while let Some(key) = self.due_upload() {
            match self.drop_uploads(&key, epoch).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => failed(&key, error),
            }
            self.note_upload(&key);
        }
    }

    /// Pops the next key that is due for garbage collection. Keys whose files were deleted come first, unless
    /// they were queued after this pass `began`, so that a failed key is not retried in a tight loop.
    fn due_anchor(&self, began: Instant) -> Option<(KeyConfig, Option<Save>)> {
        let delay = self.delay();
        let queues = &mut *self.queues.lock();
        let deletion =
            queues.deletions.iter().find(|index| queues.anchors.get(index).is_some_and(|it| it.2 <= began));
        let oldest = queues.anchors.first_key_value().filter(|(_, (.., since))| since.elapsed() >= delay);
        let index = *deletion.or(oldest.map(|(index, _)| index))?;
        let (key, anchor, _) = queues.anchors.remove(&index)?;
        queues.deletions.remove(&index);
        queues.anchored.remove(&key);
        Some((key, anchor))
    }

    fn due_expiry(&self) -> Option<KeyConfig> {
        let expiries = &mut self.queues.lock().expiries;
        expiries.first().filter(|(at, _)| *at <= Instant::now())?;
        expiries.pop_first().map(|(_, key)| key)
    }

    fn due_upload(&self) -> Option<KeyConfig> {
        let delay = self.delay();
        let mut queues = self.queues.lock();
        let (_, key) = queues.uploads.pop_front_if(|(since, _)| since.elapsed() >= delay)?;
        queues.uploaded.remove(&key);
        Some(key)
    }

    async fn collect(&self, key: &KeyConfig, anchor: Option<Save>) -> Result<()> {
        let completer = &*self.completer;
        // Spare the saves that are being read, unless the key's files were deleted.
        let readable = anchor.filter(|save| save.kind != SaveKind::Delete).map(|save| save.id);
        let collecting = completer.begin_collection(key, readable, BARRIER_TIMEOUT).await?;
        let anchor = anchor.map(|save| save.id);
        let mut again_in_ms = None;
        if let Some(anchor) = anchor {
            again_in_ms = self.delete_garbage(key, anchor, &collecting.being_read, self.delay()).await?;
            // Reset `new_saves`, so that a key counts as busy only by its saves since this collection.
            if let Some(usage) = completer.own.state.lock().contents.usage_mut(&folder_of(key).path()) {
                usage.new_saves = 0;
            }
        } else if self.required(key)?.has_moved {
            // The key has moved to another store. Keep its objects if this replica recently had an upload for
            // the key, since the key may be moving back here and would need them.
            if self.queues.lock().uploaded.contains(key) {
                return Err(ReplicaError::Busy("it has had an upload".into()));
            }
            let old =
                self.objects_after(key, None).await?.into_iter().filter(|(_, age)| *age >= self.delay());
            delete_objects(&completer.own, key, old.map(|(object, _)| object).collect()).await?;
        }
        let required = self.required(key)?;
        if required.save.map(|save| save.id) != anchor || !collecting.being_read.is_empty() {
            self.note_save(key, &required);
        } else if let Some(at) =
            again_in_ms.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms)))
        {
            self.queues.lock().expiries.insert((at, key.clone()));
        }
        Ok(())
    }

    /// Deletes a key's objects that expired `delay` ago or more. Returns the milliseconds until more are due.
    async fn delete_garbage(
        &self,
        key: &KeyConfig,
        anchor: SaveId,
        being_read: &[SaveId],
        delay: Duration,
    ) -> Result<Option<u64>> {
        let completer = &*self.completer;
        let as_of_ms = completer.raft.wall_ms().saturating_sub(delay.as_millis() as u64);
        let spared = [&completer.raft.protected_saves(key)?[..], being_read].concat();
        let garbage = completer.key_store(key).garbage(anchor, &spared, as_of_ms, completer.keep_ms).await?;
        delete_objects(&completer.own, key, garbage.objects).await?;
        Ok(garbage.more_in_ms)
    }

    /// Deletes a key's abandoned uploads. Returns true if no uncommitted object of `epoch` is left.
    async fn drop_uploads(&self, key: &KeyConfig, epoch: u64) -> Result<bool> {
        // If the key's files are deleted, queue it for collection, in case a cancelled upload failed to.
        self.note_late_upload(key);
        let raft = &self.completer.raft;
        let _collecting = self.completer.begin_collection(key, None, BARRIER_TIMEOUT).await?;
        let applied = raft.applied();
        let is_held = raft.view().key(key.as_name())?.is_some();
        let record = raft.view().files(key)?.unwrap_or_default();
        let has_writer = record.is_open || record.checkpoints.paused_by(raft.cluster_time_ms()).is_some();
        let mut objects = self.objects_after(key, self.required(key)?.save.map(|save| save.id)).await?;
        objects.retain(|(object, _)| object.save.generation.epoch == epoch);
        let fenced_up_to = if is_held || has_writer { 0 } else { applied };
        let abandoned = abandoned(&objects, fenced_up_to, self.delay());
        let is_all = abandoned.len() == objects.len();
        delete_objects(&self.completer.own, key, abandoned).await.map(|()| is_all)
    }

    /// Lists the key's objects of saves later than `after`, each with its age.
    async fn objects_after(
        &self,
        key: &KeyConfig,
        after: Option<SaveId>,
    ) -> Result<Vec<(ObjectName, Duration)>> {
        let path = folder_of(key).path();
        let list = move |_: &ReplicaDirectory, disk: &Disk| {
            let later = disk.objects(&path)?.into_iter().filter(|object| Some(object.save) > after);
            let modified = |object| disk.root.join(format!("{path}/{object}")).symlink_metadata()?.modified();
            later.map(|object| Ok((object, modified(object)?.elapsed().unwrap_or_default()))).collect()
        };
        self.completer.own.on_disk(Bulk, list).await
    }
}

/// Deletes a key's objects. Fails unless a collection of the key has begun.
pub(crate) async fn delete_objects(
    own: &Arc<ReplicaDirectory>,
    key: &KeyConfig,
    mut objects: Vec<ObjectName>,
) -> Result<()> {
    let folder = folder_of(key);
    // Delete manifests first, so that no incomplete save appears complete.
    objects.sort_by_key(|object| object.part != 0);
    for batch in objects.chunks(DELETIONS_AT_ONCE) {
        let names: Vec<String> = batch.iter().map(ObjectName::to_string).collect();
        own.delete(&folder, names).await?;
    }
    Ok(())
}

/// Returns the uncommitted objects that may be deleted. No save with a token up to `fenced_up_to` can be
/// committed any more. An upload without a manifest is abandoned once it has been idle for `delay`.
fn abandoned(objects: &[(ObjectName, Duration)], fenced_up_to: u64, delay: Duration) -> Vec<ObjectName> {
    let is_alive = |object: &ObjectName| object.save.generation.token > fenced_up_to;
    let recent: BTreeSet<SaveId> =
        objects.iter().filter(|(_, age)| *age < delay).map(|(object, _)| object.save).collect();
    let stays = |object: &ObjectName| recent.contains(&object.save) || (object.part == 0 && is_alive(object));
    // Keep everything before the last kept manifest, which may refer to any earlier object.
    let last_manifest = objects.iter().map(|(object, _)| object).filter(|it| it.part == 0 && stays(it)).max();
    let objects = objects.iter().map(|(object, _)| *object);
    objects
        .filter(|object| !stays(object) && last_manifest.is_none_or(|last| object.save > last.save))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each object is a save's id, a part and an age in minutes. Returns those that go.
    fn goes(objects: &[(&str, u32, u64)], fenced_up_to: u64) -> Vec<usize> {
        let object = |&(id, part, minutes): &(&str, u32, u64)| {
            (ObjectName { save: id.parse().unwrap(), part }, Duration::from_secs(60 * minutes))
        };
        let objects: Vec<_> = objects.iter().map(object).collect();
        let gone = abandoned(&objects, fenced_up_to, DELAY);
        (0..objects.len()).filter(|at| gone.contains(&objects[*at].0)).collect()
    }

    #[test]
    fn a_failed_upload_goes_and_a_slow_one_stays() {
        assert_eq!(goes(&[("1-5-1", 1, 90), ("1-5-2", 1, 80), ("1-5-2", 2, 1)], 0), [0]);
    }

    #[test]
    fn an_uploaded_save_stays_with_all_before_it_until_its_token_is_fenced() {
        let objects = [("1-5-1", 1, 90), ("1-5-2", 0, 80), ("1-5-3", 1, 70)];
        assert_eq!((goes(&objects, 4), goes(&objects, 5)), (vec![2], vec![0, 1, 2]));
        assert_eq!(goes(&[("1-5-1", 0, 90), ("1-7-1", 0, 5)], 9), [0; 0]);
    }
}
