//! One run of `holdfast files backup`: copies saves, records a generation, deletes garbage, and verifies.

use super::check::finding;
use super::index::{BackupGeneration, DAY_MS};
use super::kept::{KeptSaves, RunStamp};
use super::target::Backup;
use crate::store::error::{FilesError, Result};
use crate::store::objects::ObjectName;
use crate::store::{KeyStore, Store};
use crate::transfer::complete::Source;
use crate::transfer::history::{DELETION_TEXT, deletion_marker, marked_deletion};
use futures::StreamExt;
use holdfast_types::files::{CODE_NAMESPACE, Save, SaveId, SaveKind};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const KEYS_AT_ONCE: usize = 8;
const DEFAULT_KEEP_MS: u64 = 7 * DAY_MS;
/// How often each key's saves are read and verified. The goal is weekly, with a day to spare for late runs.
const READ_PERIOD_MS: u64 = 6 * DAY_MS;
const UNREAD_MS_MAX: u64 = 7 * DAY_MS;
/// After this long, a backup run starts verifying no further key, because other runs may be waiting.
const READ_TIME_MAX: Duration = Duration::from_secs(10 * 60);
/// How much a run verifies beyond the keys that are due, so that a small backup is always read in full.
const EXTRA_BYTES_MAX: u64 = 16 << 20;
/// Each key counts as at least this size against [`EXTRA_BYTES_MAX`], to bound the requests for small keys.
const KEY_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug, Clone)]
pub struct BackupSettings {
    /// How long to keep old generations. Defaults to the backup's recorded setting, or else seven days.
    pub keep_ms: Option<u64>,
    /// Whether to read and verify every key's saves, rather than only those of the keys that are due.
    pub reads_all: bool,
    pub cluster_id: String,
    pub cluster_ms: u64,
    /// The epoch in which the cluster owns the store that is backed up. Each new owner gets a higher one.
    pub epoch: u64,
    /// The wall-clock time, which labels the generation.
    pub wall_ms: u64,
}

/// The results of a run. Keys are identified by namespace and name.
#[derive(Debug, Default)]
pub struct BackupReport {
    pub generations: usize,
    pub repaired_objects: u64,
    /// The keys that could not be copied, checked or repaired, each with the first cause.
    pub failures: BTreeMap<(String, String), String>,
    /// Failures that are not about a key.
    pub problems: Vec<String>,
    pub notices: Vec<String>,
}

/// A key's size, incomplete saves and garbage, found by comparing its manifests with its stored objects.
#[derive(Default)]
struct KeySurvey {
    bytes: u64,
    incomplete: BTreeSet<SaveId>,
    garbage: BTreeSet<ObjectName>,
}

/// A backup run. Only one may write to a target at a time. No save is deleted before [`Self::finish`].
pub struct BackupRun<'a> {
    backup: Backup,
    source: Source<'a>,
    settings: BackupSettings,
    keep_ms: u64,
    now: RunStamp,
    report: Mutex<BackupReport>,
}

impl<'a> BackupRun<'a> {
    /// Starts a run and records its retention period. The source's records of its owners must be in `target`.
    pub async fn begin(target: &Store, source: Source<'a>, settings: BackupSettings) -> Result<Self> {
        let mut backup = Backup::open(target).await?;
        let keep_ms = settings.keep_ms.or(backup.retention_ms).unwrap_or(DEFAULT_KEEP_MS);
        let index = backup.index.get_mut();
        index.advance_clock(&settings.cluster_id, settings.cluster_ms);
        let now = index.next_stamp();
        target.set_backup_retention(keep_ms, settings.epoch).await?;
        let notices =
            backup.index_damage.iter().map(|why| format!("{why}; this run writes it again")).collect();
        let report = Mutex::new(BackupReport { notices, ..BackupReport::default() });
        Ok(Self { backup, source, settings, keep_ms, now, report })
    }

    /// Returns how long old generations are kept, or 0 if they are not.
    pub fn keep_ms(&self) -> u64 {
        self.keep_ms
    }

    /// Backs up a key's latest save and checkpoints. Returns the bytes copied, or `None` if no save is new.
    pub async fn copy(
        &self,
        key: &KeyStore,
        head: Save,
        checkpoints: &BTreeMap<String, Save>,
    ) -> Result<Option<u64>> {
        let mut kept = self.backup.recorded(key);
        let has_head = |kept: &KeptSaves| kept.head_id() == Some(head.id);
        let set_aside = |kept: &KeptSaves| kept.saves.iter().filter(|it| it.is_set_aside()).count();
        let set_aside_before = set_aside(&kept);
        let mut copied = None;
        if !has_head(&kept) {
            let was_damaged = kept.head().is_some_and(|it| it.damage.is_some());
            kept = self.backup.saves(key).await?;
            if !has_head(&kept) {
                copied = Some(key.complete(head.id, None, self.source).await?.copied_bytes);
                let manifest = key.manifest(head.id).await?;
                kept.advance(manifest.save, &manifest.earlier, None, self.now);
                kept.unreadable = None;
            }
            if was_damaged {
                // Verify the key's saves, since the newly copied one may share the damaged object.
                self.read(key, &mut kept).await?;
            }
            self.backup.record(key, kept.clone());
        }
        let recorded = kept.checkpoints();
        let mut named = checkpoints.clone();
        for (name, save) in checkpoints.iter().filter(|(name, save)| recorded.get(*name) != Some(save)) {
            match finding(key.complete(save.id, None, self.source).await)? {
                Ok(completed) => *copied.get_or_insert(0) += completed.copied_bytes,
                Err(why) => {
                    named.remove(name);
                    self.notify(
                        key,
                        &format!("the save named {name} is left out, because the store has lost it: {why}"),
                    );
                }
            }
        }
        kept.set_checkpoints(named, self.settings.epoch, self.now);
        if set_aside(&kept) > set_aside_before {
            self.notify(key, "the backup keeps a save that the restored cluster may lack; `holdfast files generations URL KEY` shows it");
        }
        self.backup.record(key, kept);
        Ok(copied)
    }

    /// Records a failure for `key`, which keeps its previous saves.
    pub fn fail(&self, key: &KeyStore, why: String) {
        let (namespace, name) = key.names();
        self.report.lock().failures.entry((namespace.to_owned(), name.to_owned())).or_insert(why);
    }

    fn notify(&self, key: &KeyStore, text: &str) {
        self.report.lock().notices.push(match key.names() {
            ("", name) => format!("{name}: {text}"),
            (CODE_NAMESPACE, name) => format!("the code of template {name}: {text}"),
            (namespace, name) => format!("{namespace}/{name}: {text}"),
        });
    }

    /// Records this run, deletes garbage and verifies saves. Keys that were not copied keep their saves.
    pub async fn finish(mut self, controllers: Option<u64>) -> Result<BackupReport> {
        let keys = self.backup.keys().await?;
        let checked = self.each_key(keys.iter().collect(), |key| self.check(key)).await;
        let damaged = self.check_controllers().await?;
        let generations = self.add_generation(&keys, controllers);
        let numbers: Vec<u64> = generations.iter().map(|it| it.number).collect();
        let mut collectable = Vec::new();
        for (key, survey) in &checked {
            let mut kept = self.backup.recorded(key);
            if kept.expire(&numbers, self.now.clock_ms, self.keep_ms()) || !survey.garbage.is_empty() {
                self.backup.record(key, kept);
                collectable.push(*key);
            }
        }
        match self.backup.store_index().await {
            // The index write failed, perhaps for lack of space. Delete expired saves, and then retry it.
            Err(FilesError::Store(_)) => self.backup.check_unchanged().await?,
            stored => stored?,
        }
        self.each_key(collectable, |key| self.collect(key)).await;
        let needed: Vec<u64> = generations.iter().filter_map(|it| it.controllers).collect();
        self.backup.store.prune_controller_backups(&needed, &damaged).await?;

        self.scrub_due_keys(checked).await;
        if let Some(last) = self.backup.index.get_mut().generations.last_mut() {
            last.failed_keys = self.report.get_mut().failures.len() as u64;
        }
        self.backup.store_index().await?;
        Ok(BackupReport { generations: numbers.len(), ..self.report.into_inner() })
    }

    /// Returns the results of the keys for which `work` succeeds, and counts the others as failed.
    async fn each_key<'k, T, F>(
        &self,
        keys: Vec<&'k KeyStore>,
        work: impl Fn(&'k KeyStore) -> F,
    ) -> Vec<(&'k KeyStore, T)>
    where
        F: Future<Output = Result<T>>,
    {
        let work = &work;
        let results = futures::stream::iter(keys).map(|key| async move { (key, work(key).await) });
        let mut results = results.buffer_unordered(KEYS_AT_ONCE);
        let mut done = Vec::new();
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(value) => done.push((key, value)),
                Err(error) => self.fail(key, error.to_string()),
            }
        }
        done
    }

    /// Checks a key for missing objects. If one is missing, reads the key in full to repair it.
    async fn check(&self, key: &KeyStore) -> Result<KeySurvey> {
        let listing = key.list().await?;
        let mut kept = self.backup.saves_in(key, &listing).await?;
        let survey = survey(key, &kept, &listing).await?;
        let has_new_damage =
            kept.saves.iter().any(|it| it.damage.is_none() && survey.incomplete.contains(&it.save.id));
        if has_new_damage || kept.head().is_some_and(|head| head.damage.is_some()) {
            self.read(key, &mut kept).await?;
        }
        if let Some(head) = kept.head().map(|head| head.save)
            && head.kind == SaveKind::Delete
            && marked_deletion(&listing, head.id).is_none()
        {
            key.put(deletion_marker(head.id), vec![DELETION_TEXT.into()]).await?;
        }
        if let Some((id, why)) = kept.unreadable.take() {
            self.fail(key, format!("the backup cannot restore the save {id}: {why}"));
        }
        self.backup.record(key, kept);
        Ok(survey)
    }

    /// Verifies and repairs a key's saves. A damaged latest save fails every backup run. A damaged earlier
    /// save fails only the run that finds the damage.
    async fn read(&self, key: &KeyStore, kept: &mut KeptSaves) -> Result<()> {
        let (namespace, name) = key.names();
        let source = self.source.store.key(namespace, name);
        let read = key.read_saves(kept.saves.iter().map(|it| it.save.id).collect(), Some(&source)).await?;
        self.report.lock().repaired_objects += read.repaired_objects;
        let head = kept.head_id();
        for it in kept.saves.iter_mut().rev() {
            let id = it.save.id;
            let was_whole = it.damage.is_none();
            it.damage = read.damage.get(&id).cloned();
            let is_wanted = self.keep_ms() > 0 || it.name.is_some() || it.is_set_aside();
            if let Some(why) = &it.damage
                && (Some(id) == head || (was_whole && is_wanted))
            {
                self.fail(
                    key,
                    format!(
                        "the save {id} is damaged in the backup, and cannot be repaired from the store: {why}"
                    ),
                );
            }
        }
        kept.read_ms = self.now.clock_ms;
        Ok(())
    }

    /// Checks the controllers' backups. Removes damaged ones from the index, and returns their numbers.
    async fn check_controllers(&mut self) -> Result<Vec<u64>> {
        let store = &self.backup.store;
        let index = self.backup.index.get_mut();
        let checked_ms = std::mem::replace(&mut index.controllers_checked_ms, self.now.clock_ms);
        let problems = &mut self.report.get_mut().problems;
        let mut damaged = Vec::new();
        if self.settings.reads_all {
            let mut others = store.controller_backups().await?;
            others.retain(|number| index.generations.iter().all(|it| it.controllers != Some(*number)));
            for number in others {
                if let Err(why) = finding(store.get_controller_backup(number, std::io::sink()).await)? {
                    damaged.push(number);
                    problems.push(format!("a backup of the controllers is lost: {why}"));
                }
            }
        }
        for generation in &mut index.generations {
            let Some(number) = generation.controllers else { continue };
            let checked =
                if self.settings.reads_all || is_due(&number.to_le_bytes(), checked_ms, self.now.clock_ms) {
                    store.get_controller_backup(number, std::io::sink()).await
                } else {
                    store.check_controller_backup(number).await
                };
            if let Err(why) = finding(checked)? {
                generation.controllers = None;
                damaged.push(number);
                let number = generation.number;
                problems.push(format!("generation {number} has lost its backup of the controllers: {why}"));
            }
        }
        Ok(damaged)
    }

    /// Adds this run's generation to the index, and returns the retained generations.
    fn add_generation(&self, keys: &[KeyStore], controllers: Option<u64>) -> Vec<BackupGeneration> {
        let heads = keys.iter().filter_map(|key| Some(self.backup.recorded(key).head()?.save));
        let sizes: Vec<u64> =
            heads.filter(|head| head.kind != SaveKind::Delete).map(|head| head.bytes).collect();
        let mut index = self.backup.index.lock();
        index.keep_ms = self.keep_ms();
        index.push(BackupGeneration {
            number: self.now.generation,
            made_at_ms: self.settings.wall_ms,
            keys: sizes.len() as u64,
            bytes: sizes.into_iter().fold(0, u64::saturating_add),
            failed_keys: self.report.lock().failures.len() as u64,
            controllers,
            superseded_ms: None,
        });
        index.generations.clone()
    }

    async fn collect(&self, key: &KeyStore) -> Result<()> {
        let survey = survey(key, &self.backup.recorded(key), &key.list().await?).await?;
        key.delete_objects(survey.garbage.into_iter().collect()).await
    }

    /// Reads and verifies the saves of the keys that are due, least recently read first.
    async fn scrub_due_keys(&self, mut keys: Vec<(&KeyStore, KeySurvey)>) {
        let read_ms = |key: &KeyStore| self.backup.recorded(key).read_ms;
        keys.sort_by_cached_key(|(key, _)| read_ms(key));
        let mut extra_bytes = EXTRA_BYTES_MAX;
        let mut share = Vec::new();
        for (key, survey) in keys {
            if self.settings.reads_all
                || is_due(key.folder.path().as_bytes(), read_ms(key), self.now.clock_ms)
            {
                share.push(key);
            } else if let Some(left) = extra_bytes.checked_sub(survey.bytes.max(KEY_BYTES_MIN)) {
                extra_bytes = left;
                share.push(key);
            }
        }
        let began = Instant::now();
        let read = |key| async move {
            let mut kept = self.backup.recorded(key);
            if self.settings.reads_all || began.elapsed() < READ_TIME_MAX {
                self.read(key, &mut kept).await?;
                self.backup.record(key, kept);
            } else if self.now.clock_ms.saturating_sub(kept.read_ms) > UNREAD_MS_MAX {
                self.fail(
                    key,
                    "no run has had the time to read it for a week; run one with --read-all".to_owned(),
                );
            }
            Ok(())
        };
        self.each_key(share, read).await;
    }
}

async fn survey(key: &KeyStore, kept: &KeptSaves, listing: &[(ObjectName, u64)]) -> Result<KeySurvey> {
    let mut survey = KeySurvey { bytes: listing.iter().map(|(_, size)| size).sum(), ..KeySurvey::default() };
    // Keep objects newer than the latest save: they belong to an interrupted copy that the next run resumes.
    let largest = kept.largest_id();
    survey.garbage.extend(listing.iter().map(|(name, _)| *name).filter(|name| Some(name.save) < largest));
    for save in kept.newest_first() {
        survey.garbage.remove(&deletion_marker(save.id));
        let manifest = finding(key.manifest(save.id).await)?.ok();
        match &manifest {
            Some(manifest) => manifest.objects().for_each(|name| _ = survey.garbage.remove(&name)),
            // The manifest is damaged. It may be repaired, so keep every object that it could refer to.
            None => survey.garbage.retain(|name| name.save > save.id),
        }
        if manifest.is_none_or(|manifest| key.check_listed(&manifest, listing).is_err()) {
            survey.incomplete.insert(save.id);
        }
    }
    Ok(survey)
}

/// Returns true if the key `name` is due to be verified. Its hash spreads the keys over the period.
fn is_due(name: &[u8], read_ms: u64, now_ms: u64) -> bool {
    let period_of = |ms: u64| ms.saturating_add(xxh3_64(name) % READ_PERIOD_MS) / READ_PERIOD_MS;
    period_of(read_ms) < period_of(now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hourly_runs_read_each_key_once_in_six_days_and_few_at_a_time() {
        let hour_ms = DAY_MS / 24;
        let mut read = Vec::new();
        for hour in 0..6 * 24 {
            let due =
                (0..1_000u32).filter(|key| is_due(&key.to_le_bytes(), hour * hour_ms, (hour + 1) * hour_ms));
            assert!(due.clone().count() < 25);
            read.extend(due);
        }
        read.sort_unstable();
        assert_eq!(read, Vec::from_iter(0..1_000));
    }
}
