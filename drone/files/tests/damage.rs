//! A damaged object hides no save that does not need it, and brings back none that was deleted or given up.

use crate::common::*;
use holdfast_files::{FilesError, KEEP_MS_DEFAULT, NewSave};
use holdfast_types::files::{Save, SaveKind};
use std::fs;
use std::path::PathBuf;

const HOUR_MS: u64 = 60 * 60 * 1000;

#[derive(Debug, Clone, Copy)]
enum Damage {
    Bit,
    Emptied,
    Missing,
}

const DAMAGES: [Damage; 3] = [Damage::Bit, Damage::Emptied, Damage::Missing];

impl Bench {
    /// Makes a save that shares no block with any other.
    async fn save_new(&self, parent: Option<Save>) -> Save {
        let new = self.next(parent);
        self.write("data", noise(new.id.sequence, 100));
        self.save_as(new).await.unwrap()
    }

    async fn replace(&self, kind: SaveKind, from: Option<Save>, head: Save) -> Save {
        let new = NewSave { kind, logged_head: Some(head), ..self.next(Some(head)) };
        self.key.copy(from.map(|save| save.id), new).await.unwrap()
    }

    fn manifest(&self, save: Save) -> Option<PathBuf> {
        let name = format!("-{:020}", save.id.sequence);
        self.objects().into_iter().find(|path| path.to_str().unwrap().ends_with(&name))
    }

    fn damage(&self, save: Save, damage: Damage) {
        let path = self.manifest(save).unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes[60] ^= 1;
        match damage {
            Damage::Bit => fs::write(path, bytes).unwrap(),
            Damage::Emptied => fs::write(path, "").unwrap(),
            Damage::Missing => fs::remove_file(path).unwrap(),
        }
    }

    async fn history(&self, head: Save, logged_head: Option<Save>) -> Vec<Save> {
        self.key.history(head.id, logged_head, head.id.sequence, KEEP_MS_DEFAULT).await.unwrap()
    }

    async fn collect(&self, anchor: Save, now_ms: u64) {
        self.key.collect(anchor.id, &[], "cluster", 1, now_ms, KEEP_MS_DEFAULT).await.unwrap();
    }

    async fn assert_has_content(&self, save: Save, of: Save) {
        let dir = self.download(save.id).await.unwrap();
        assert_eq!(fs::read(dir.join("data")).unwrap(), noise(of.id.sequence, 100));
    }
}

#[tokio::test]
async fn the_saves_before_damaged_ones_are_listed_restored_and_kept() {
    for damage in DAMAGES {
        let bench = Bench::new().await;
        let first = bench.save_new(None).await;
        let second = bench.save_new(Some(first)).await;
        let third = bench.save_new(Some(second)).await;
        let head = bench.save_new(Some(third)).await;
        let _uncommitted = bench.save_new(Some(head)).await;
        bench.damage(head, damage);
        assert_eq!(bench.history(head, Some(head)).await, [head, third, second, first], "{damage:?}");
        bench.damage(third, damage);
        assert_eq!(bench.history(head, None).await, [second, first], "{damage:?}");

        let restore = bench.replace(SaveKind::Restore, Some(second), head).await;
        bench.collect(restore, 2 * HOUR_MS).await;
        assert!(bench.history(restore, None).await.ends_with(&[second, first]), "{damage:?}");
        assert_eq!(bench.manifest(head).is_none(), matches!(damage, Damage::Missing), "it can be repaired");
        bench.assert_has_content(restore, second).await;
        bench.assert_has_content(first, first).await;

        bench.collect(restore, KEEP_MS_DEFAULT + 2 * HOUR_MS).await;
        assert_eq!([first, third, head].map(|save| bench.manifest(save)), [None, None, None]);
        bench.assert_has_content(restore, second).await;
    }
}

#[tokio::test]
async fn a_save_that_heals_a_damaged_head_keeps_the_history() {
    for damage in DAMAGES {
        let bench = Bench::new().await;
        let first = bench.save_new(None).await;
        let head = bench.save_new(Some(first)).await;
        bench.damage(head, damage);
        let healed = bench.save_new(Some(head)).await;
        bench.collect(healed, 2 * HOUR_MS).await;
        assert_eq!(bench.history(healed, None).await, [healed, first], "{damage:?}");
        bench.assert_has_content(first, first).await;
    }
}

#[tokio::test]
async fn no_damage_to_manifests_undoes_a_deletion() {
    for damage in DAMAGES {
        let bench = Bench::new().await;
        let deleted = bench.save_new(None).await;
        let deletion = bench.replace(SaveKind::Delete, None, deleted).await;
        bench.damage(deletion, damage);
        assert_eq!(bench.key.largest().await, Ok(Some(deletion)), "{damage:?}");
        assert_eq!(bench.history(deletion, None).await, [deletion], "{damage:?}");

        let next = bench.save_new(Some(deletion)).await;
        assert_eq!(bench.history(next, None).await, [next, deletion], "{damage:?}");
        bench.collect(if matches!(damage, Damage::Bit) { next } else { deletion }, 2 * HOUR_MS).await;
        assert_eq!(bench.manifest(deleted), None, "{damage:?}");
    }
}

/// Version 0.4 wrote none.
#[tokio::test]
async fn a_damaged_deletion_without_a_marker_is_known_from_the_log() {
    let bench = Bench::new().await;
    let deleted = bench.save_new(None).await;
    let deletion = bench.replace(SaveKind::Delete, None, deleted).await;
    fs::remove_file(bench.objects().pop().unwrap()).unwrap();
    bench.damage(deletion, Damage::Missing);
    assert_eq!(bench.history(deletion, Some(deletion)).await, [deletion]);
}

#[tokio::test]
async fn the_late_upload_of_a_lost_home_does_not_stand_in_for_a_damaged_resume() {
    let bench = Bench::new().await;
    let first = bench.save_new(None).await;
    let _late = bench.save_new(Some(first)).await;
    let resume = bench.replace(SaveKind::Resume, Some(first), first).await;
    bench.damage(resume, Damage::Bit);
    assert_eq!(bench.history(resume, Some(resume)).await, [resume, first]);
    let restore = bench.replace(SaveKind::Restore, Some(first), resume).await;
    assert_eq!(bench.history(restore, None).await, [restore, resume, first]);
}

#[tokio::test]
async fn a_damaged_kept_save_does_not_stop_the_collection_of_later_objects() {
    let bench = Bench::new().await;
    let damaged = bench.save_new(None).await;
    let abandoned = bench.save_new(Some(damaged)).await;
    let head = bench.save_new(Some(damaged)).await;
    bench.damage(damaged, Damage::Bit);
    bench.collect(head, 2 * HOUR_MS).await;
    assert!(bench.manifest(damaged).is_some() && bench.manifest(abandoned).is_none());
    assert!(matches!(bench.key.read_save(damaged.id).await, Err(FilesError::Damaged(_))));
}
