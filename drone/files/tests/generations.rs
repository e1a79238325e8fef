//! Runs of a backup between two directories, with a clock that the test sets.

use crate::common::{BLOCK, Bench, MIB, noise};
use holdfast_files::{Backup, BackupReport, BackupRun, BackupSettings, FilesError, NewSave, Source, Store};
use holdfast_types::files::{Save, SaveFormat, SaveKind};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const HOUR_MS: u64 = 3_600_000;
const WEEK_HOURS: u64 = 7 * 24;

struct BackedUpKey {
    source: Bench,
    target: Bench,
    /// Only the next run is given this.
    keep_ms: Option<u64>,
    reads_all: bool,
    epoch: u64,
    checkpoints: BTreeMap<String, Save>,
}

impl BackedUpKey {
    async fn keeping(hours: u64) -> Self {
        Self {
            source: Bench::new().await,
            target: Bench::new().await,
            keep_ms: Some(hours * HOUR_MS),
            reads_all: false,
            epoch: 1,
            checkpoints: BTreeMap::new(),
        }
    }

    fn next(&self, parent: Option<Save>) -> NewSave {
        let mut new = self.source.next(parent);
        new.id.generation.epoch = self.epoch;
        new
    }

    /// The save shares no object with another.
    async fn save(&self, parent: Option<Save>) -> Save {
        let new = NewSave { reuses: false, ..self.next(parent) };
        self.source.write("file", noise(new.id.sequence, BLOCK));
        self.source.save_as(new).await.unwrap()
    }

    async fn delete(&mut self, parent: Save) -> Save {
        self.checkpoints.clear();
        self.source
            .key
            .copy(None, NewSave { kind: SaveKind::Delete, ..self.next(Some(parent)) })
            .await
            .unwrap()
    }

    fn reader(&self) -> Source<'_> {
        Source { store: &self.source.store, is_verified: true, objects_at_once: 1 }
    }

    async fn begin(&self, hour: u64, head: Option<Save>) -> BackupRun<'_> {
        let settings = BackupSettings {
            keep_ms: self.keep_ms,
            reads_all: self.reads_all,
            cluster_id: self.epoch.to_string(),
            cluster_ms: hour * HOUR_MS,
            epoch: self.epoch,
            wall_ms: hour * HOUR_MS,
        };
        let run = BackupRun::begin(&self.target.store, self.reader(), settings).await.unwrap();
        if let Some(head) = head
            && let Err(error) = run.copy(&self.target.key, head, &self.checkpoints).await
        {
            run.fail(&self.target.key, error.to_string());
        }
        run
    }

    async fn try_run(&mut self, hour: u64, head: Option<Save>) -> BackupReport {
        let report = self.begin(hour, head).await.finish(None).await.unwrap();
        self.keep_ms = None;
        report
    }

    async fn run(&mut self, hour: u64, head: Save) -> BackupReport {
        let report = self.try_run(hour, Some(head)).await;
        assert!(report.failures.is_empty(), "{report:?}");
        report
    }

    /// Leaves the target as a backup of version 0.5 did, which kept no index.
    async fn run_as_version_0_5(&self, head: Save) {
        self.target.key.complete(head.id, None, self.reader()).await.unwrap();
        let garbage = self.target.key.garbage(head.id, &[], u64::MAX, 0).await.unwrap();
        self.target.key.delete_objects(garbage.objects).await.unwrap();
    }

    /// Version 0.7 writes no such object for a backup without generations.
    fn remove_retention(&self) {
        fs::remove_file(&self.files_in("owners")[0]).unwrap();
    }

    async fn backup(&self) -> Backup {
        Backup::open(&self.target.store).await.unwrap()
    }

    async fn is_whole(&self) -> bool {
        self.backup().await.verify_key(&self.target.key).await.unwrap().is_empty()
    }

    async fn assert_has_only(&self, newest_first: &[Save]) {
        assert_eq!(self.backup().await.saves(&self.target.key).await.unwrap().newest_first(), newest_first);
        assert_eq!(self.target.key.save_ids().await.unwrap().len(), newest_first.len());
        for save in newest_first {
            self.target.export(save.id).await.unwrap();
        }
    }

    fn files_in(&self, folder: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.target.store.directory().unwrap().join(folder)).unwrap();
        let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }
}

fn flip(path: &Path, position: impl Fn(usize) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = position(bytes.len());
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn a_deleted_key_and_its_checkpoint_stay_for_the_whole_recorded_retention() {
    let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
    let named = key.save(None).await;
    let thinned = key.save(Some(named)).await;
    let last = key.save(Some(thinned)).await;
    key.checkpoints.insert("good".to_owned(), named);
    key.run(1, thinned).await;
    key.run(2, last).await;
    let deletion = key.delete(last).await;
    key.run(3, deletion).await;
    key.assert_has_only(&[deletion, last, thinned, named]).await;
    key.run(2 + WEEK_HOURS, deletion).await;
    key.assert_has_only(&[deletion, last, named]).await;
    key.run(3 + WEEK_HOURS, deletion).await;
    key.assert_has_only(&[deletion]).await;
}

#[tokio::test]
async fn a_save_that_a_restored_cluster_lacks_stays_until_the_key_is_deleted() {
    for (starts_empty, runs_before_the_start) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut key = BackedUpKey::keeping(0).await;
        let behind = key.save(None).await;
        let lost = key.save(Some(behind)).await;
        key.run_as_version_0_5(lost).await;
        key.epoch = 2;
        let restored = (!starts_empty).then_some(behind);
        if runs_before_the_start {
            key.try_run(1, restored).await;
        }
        let later = key.save(restored).await;
        key.run(2, later).await;
        key.run(9_000, later).await;
        key.assert_has_only(&[later, lost]).await;
        let deletion = key.delete(later).await;
        key.run(9_001, deletion).await;
        key.assert_has_only(&[deletion]).await;
    }
}

#[tokio::test]
async fn a_restore_that_loses_only_a_name_sets_only_that_save_aside() {
    let mut key = BackedUpKey::keeping(0).await;
    let named = key.save(None).await;
    let head = key.save(Some(named)).await;
    key.checkpoints.insert("good".to_owned(), named);
    key.run(1, head).await;
    key.epoch = 2;
    key.checkpoints.clear();
    let later = key.save(Some(head)).await;
    assert_eq!(key.run(2, later).await.notices.len(), 1);
    key.assert_has_only(&[later, named]).await;
}

#[tokio::test]
async fn each_object_that_is_missing_or_damaged_is_found_and_repaired() {
    for format in [SaveFormat::V1, SaveFormat::V2] {
        let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
        key.source.write("large", noise(1, 4 * MIB + BLOCK));
        let first = key.source.save_as(NewSave { format, ..key.next(None) }).await.unwrap();
        key.run(1, first).await;
        key.source.write("small", "text");
        let head = key.source.save_as(NewSave { format, ..key.next(Some(first)) }).await.unwrap();
        let before = key.target.store.stats().uploaded_bytes;
        key.run(1, head).await;
        assert!(key.target.store.stats().uploaded_bytes - before < MIB as u64);
        let faults: [fn(&Path); 4] = [
            |path| fs::remove_file(path).unwrap(),
            |path| flip(path, |_| 50),
            |path| flip(path, |len| len / 2),
            |path| flip(path, |len| len - 1),
        ];
        for object in key.target.objects() {
            let good = fs::read(&object).unwrap();
            for fault in faults {
                fault(&object);
                assert!(!key.is_whole().await, "{object:?}");
                assert_eq!(key.run(1, head).await.repaired_objects, 1);
                assert!(fs::read(&object).unwrap() == good);
            }
        }
    }
}

#[tokio::test]
async fn a_large_key_is_read_within_a_week_but_a_missing_object_is_repaired_at_once() {
    let mut key = BackedUpKey::keeping(0).await;
    key.source.write("large", noise(1, 17 * MIB));
    let head = key.save(None).await;
    key.run(0, head).await;
    let pack = &key.target.objects()[1];
    fs::remove_file(pack).unwrap();
    assert_eq!(key.run(0, head).await.repaired_objects, 1);
    flip(pack, |len| len / 2);
    assert_eq!(key.run(0, head).await.repaired_objects, 0);
    assert_eq!(key.run(6 * 24, head).await.repaired_objects, 1);
}

#[tokio::test]
async fn a_head_that_is_lost_everywhere_fails_every_run_and_keeps_the_save_before_it() {
    let mut key = BackedUpKey::keeping(1).await;
    let good = key.save(None).await;
    let bad = key.save(Some(good)).await;
    key.run(1, good).await;
    key.run(1, bad).await;
    for bench in [&key.source, &key.target] {
        fs::remove_file(&bench.objects()[1]).unwrap();
    }
    for hour in [500, 1_000] {
        assert_eq!(key.try_run(hour, Some(bad)).await.failures.len(), 1);
        key.target.export(good.id).await.unwrap();
    }
    let repaired = key.save(Some(good)).await;
    key.run(1_001, repaired).await;
    assert!(!key.is_whole().await);
    key.run(1_002, repaired).await;
    key.assert_has_only(&[repaired]).await;
}

#[tokio::test]
async fn a_target_of_an_earlier_release_without_a_retention_is_continued_and_keeps_a_week() {
    let mut key = BackedUpKey::keeping(0).await;
    let first = key.save(None).await;
    key.run(1, first).await;
    key.remove_retention();
    let second = key.save(Some(first)).await;
    key.run_as_version_0_5(second).await;
    assert!(key.is_whole().await);
    assert_eq!(key.files_in("owners").len(), 1);

    let deletion = key.delete(second).await;
    key.run(2, deletion).await;
    key.run(1 + WEEK_HOURS, deletion).await;
    key.assert_has_only(&[deletion, second]).await;
    assert_eq!(key.files_in("owners").len(), 2);
    assert_eq!(key.target.store.claims().await.unwrap().len(), 1);

    key.run(2 + WEEK_HOURS, deletion).await;
    key.assert_has_only(&[deletion]).await;
}

#[tokio::test]
async fn neither_an_interruption_nor_a_rival_run_nor_a_lost_index_costs_a_save() {
    let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
    let first = key.save(None).await;
    let second = key.save(Some(first)).await;
    drop(key.begin(1, Some(first)).await);
    key.keep_ms = None;
    let overtaken = key.begin(2, Some(first)).await;
    key.begin(2, Some(second)).await.finish(None).await.unwrap();
    assert!(matches!(overtaken.finish(None).await, Err(FilesError::NotOwner(_))));

    for (damaged_copies, generations) in [(1, 2), (2, 1)] {
        key.files_in("generations").iter().take(damaged_copies).for_each(|path| flip(path, |len| len / 2));
        let problems = key.backup().await.verify_rest(std::slice::from_ref(&key.target.key)).await.unwrap();
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(key.run(3, second).await.generations, generations);
        key.assert_has_only(&[second, first]).await;
    }
}

#[tokio::test]
async fn a_foreign_object_among_the_indexes_is_neither_read_nor_deleted() {
    let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
    let save = key.save(None).await;
    key.run(1, save).await;
    let foreign = key.files_in("generations")[0].with_extension("3");
    fs::write(&foreign, "notes").unwrap();
    let report = key.run(2, save).await;
    assert!(report.problems.is_empty(), "{report:?}");
    assert_eq!(fs::read_to_string(foreign).unwrap(), "notes");
}

#[tokio::test]
async fn a_generation_keeps_its_backup_of_the_controllers_and_reports_its_loss_once() {
    let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
    let store = key.target.store.clone();
    let put = async || store.put_controller_backup(1, b"state".as_slice()).await.unwrap();
    key.begin(1, None).await.finish(Some(put().await)).await.unwrap();
    for _ in 0..49 {
        put().await;
    }
    key.try_run(9_000, None).await;
    assert_eq!(store.controller_backups().await.unwrap()[47..], [3, 1]);
    fs::remove_file(&key.files_in("controllers")[1]).unwrap();
    assert_eq!(key.try_run(9_000, None).await.problems.len(), 1);
    assert_eq!(key.try_run(9_000, None).await.problems.len(), 0);
}

#[tokio::test]
async fn reading_everything_removes_the_damaged_backups_of_the_controllers() {
    let mut key = BackedUpKey::keeping(WEEK_HOURS).await;
    let store = key.target.store.clone();
    let put = async || store.put_controller_backup(1, b"state".as_slice()).await.unwrap();
    // The first belongs to no generation.
    put().await;
    key.begin(1, None).await.finish(Some(put().await)).await.unwrap();
    key.files_in("controllers").iter().for_each(|path| flip(path, |len| len / 2));
    let whole = put().await;
    key.reads_all = true;
    assert_eq!(key.try_run(1, None).await.problems.len(), 2);
    assert_eq!(key.backup().await.verify_rest(&[]).await.unwrap(), [""; 0]);
    assert_eq!(store.controller_backups().await.unwrap(), [whole]);
}

#[tokio::test]
async fn a_backup_keeps_a_week_until_a_run_chooses_otherwise_and_then_keeps_that_choice() {
    let mut key = BackedUpKey::keeping(0).await;
    let head = key.save(None).await;
    let runs =
        [(None, WEEK_HOURS), (Some(2), 2), (None, 2), (Some(0), 0), (None, 0), (Some(900), 900), (None, 900)];
    for (hour, (given_hours, kept_hours)) in (1..).zip(runs) {
        key.keep_ms = given_hours.map(|hours: u64| hours * HOUR_MS);
        let run = key.begin(hour, Some(head)).await;
        assert_eq!(run.keep_ms(), kept_hours * HOUR_MS, "in hour {hour}");
        run.finish(None).await.unwrap();
    }
    key.remove_retention();
    assert_eq!(key.begin(9, Some(head)).await.keep_ms(), 900 * HOUR_MS, "the index has it too");
}

#[tokio::test]
async fn a_directory_without_a_backup_may_be_a_bare_mount_point() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(&format!("file://{}", dir.path().display()), []).unwrap();
    let error = Backup::open(&store).await.unwrap_err().to_string();
    assert!(error.contains("its storage is mounted"), "{error}");
}
