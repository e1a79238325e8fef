//! `holdfast files backup` keeps a copy of the store elsewhere.

use super::copies::plan;
use super::restores::{LEASE, restore_first};
use crate::files::key::{Key, LARGE_BYTES};
use crate::files::site::{FilesCluster, export, holdfast};
use crate::support::destroy_drone;
use holdfast_api::alarms::rfc3339;
use holdfast_api::files::SaveKind;
use holdfast_test_s3::S3;
use holdfast_tests::harness::files_below;
use std::path::Path;

/// Returns the number of bytes that it has uploaded.
async fn back_up(site: &FilesCluster, s3: &S3) -> u64 {
    let before = s3.uploaded_bytes();
    holdfast(&["--controller", &site.url(), "files", "backup", &s3.url()], &s3.variables(), 0).await;
    s3.uploaded_bytes() - before
}

#[tokio::test]
async fn a_second_backup_copies_only_what_has_changed_and_carries_a_deletion() {
    let s3 = S3::start().await;
    let site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    let [mut idle, mut deleted] = ["idle", "deleted"].map(|name| Key::large(&site.cluster, name));
    let mut changed = Key::plain(&site.cluster, "changed");
    for key in [&mut idle, &mut deleted, &mut changed] {
        site.visit(0, key).await;
    }
    assert!(back_up(&site, &s3).await > 2 * LARGE_BYTES as u64);
    let archive = site.cluster.dir().join("archive.tar");
    assert_eq!(export(&deleted, &s3.url(), &s3.variables(), &archive).await, deleted.rows);

    site.visit(0, &mut changed).await;
    site.holdfast(&["files", "delete", "deleted", "--yes"], 0).await;
    let uploaded = back_up(&site, &s3).await;
    assert!(uploaded < LARGE_BYTES as u64 / 10, "{uploaded} bytes");
    for key in [&idle, &changed] {
        assert_eq!(export(key, &s3.url(), &s3.variables(), &archive).await, key.rows);
    }
    let args = ["files", "export", "deleted", "--files-store", &s3.url(), "-o", archive.to_str().unwrap()];
    let refusal = holdfast(&args, &s3.variables(), 1).await;
    assert!(refusal.contains("were deleted"), "{refusal}");
    let bytes_left = async || -> u64 {
        s3.objects().await.iter().filter(|(name, _)| name.contains("deleted-")).map(|(_, bytes)| bytes).sum()
    };
    assert!(bytes_left().await >= LARGE_BYTES as u64);
    let args = ["--controller", &site.url(), "files", "backup", &s3.url(), "--keep", "0"];
    holdfast(&args, &s3.variables(), 0).await;
    assert!(bytes_left().await < LARGE_BYTES as u64);
}

#[tokio::test]
async fn three_backups_that_start_at_once_each_make_a_generation() {
    let site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    site.visit(0, &mut Key::large(&site.cluster, "k")).await;
    let url = format!("file://{}", site.cluster.dir().join("elsewhere").display());
    let args = ["files", "backup", &url, "--with-controllers"];
    let said = futures::future::join_all([(); 3].map(|()| site.holdfast(&args, 0))).await;
    assert!(said.iter().any(|it| it.contains("it has 3 generations")), "{said:?}");
}

#[tokio::test]
async fn a_backup_lists_only_saves_that_it_has_and_never_goes_into_a_controllers_copy() {
    let site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    let target = tempfile::tempdir().unwrap();
    let url = format!("file://{}", target.path().display());
    // The last save needs the manifest of the second for a row, but not the pack with the large file.
    let mut key = Key::plain(&site.cluster, "k");
    for script in [&format!("head -c {LARGE_BYTES} /dev/urandom >large"), "", "rm large"] {
        script.clone_into(&mut key.script);
        site.visit(0, &mut key).await;
    }
    site.holdfast(&["files", "backup", &url], 0).await;
    let objects = files_below(&target.path().join("keys"));
    assert!(
        objects.iter().filter(|path| path.extension().is_none()).count() > 1,
        "one manifest: {objects:?}"
    );
    let history = site.holdfast(&["files", "history", "k", "--files-store", &url, "--json"], 0).await;
    let head = site.saved(&key).await.id;
    assert_eq!(
        (history.matches("\"id\"").count(), history.contains(&head.to_string())),
        (1, true),
        "{history}"
    );

    for command in ["backup", "move"] {
        let refusal = site.holdfast(&["files", command, &site.copy_url(0)], 1).await;
        assert!(refusal.contains("is a controller's --files-dir"), "{refusal}");
    }
}

#[tokio::test]
async fn a_target_that_has_lost_its_backup_is_refused_until_the_operator_forgets_that_backup() {
    let s3 = S3::start().await;
    let site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    site.visit(0, &mut Key::plain(&site.cluster, "k")).await;
    back_up(&site, &s3).await;
    for (name, _) in s3.objects().await {
        s3.delete(name).await;
    }
    let args = ["--controller", &site.url(), "files", "backup", &s3.url()];
    let refusal = holdfast(&args, &s3.variables(), 1).await;
    assert!(refusal.contains("has had a backup") && refusal.contains("AWS_*"), "{refusal}");
    assert!(s3.objects().await.is_empty());
    assert!(site.cluster.client().backups().await.unwrap()[0].failure.is_some());

    site.holdfast(&["files", "status", "--forget-backup", &s3.url()], 0).await;
    assert!(back_up(&site, &s3).await > 0);
}

#[tokio::test]
async fn a_backup_to_a_disk_that_is_not_mounted_fails_also_after_a_restore() {
    let mut site = FilesCluster::start(plan().controllers(1).lease(LEASE).drones(1)).await;
    site.visit(0, &mut Key::plain(&site.cluster, "k")).await;
    let [disk, away, state] = ["disk", "away", "state"].map(|name| site.cluster.dir().join(name));
    let url = format!("file://{}", disk.display());
    site.holdfast(&["files", "backup", &url], 0).await;
    site.holdfast(&["snapshot", "save", state.to_str().unwrap()], 0).await;
    std::fs::rename(&disk, &away).unwrap();
    let refusal = site.holdfast(&["files", "backup", &url], 1).await;
    assert!(refusal.contains("Mount its storage"), "{refusal}");

    destroy_drone(&mut site.cluster.drones[0]).await;
    site.destroy_controller(0);
    restore_first(&mut site, &state).await;
    let from = format!("file://{}", away.display());
    site.holdfast(&["files", "take-over", "--from", &from, "--accept-loss", "--yes"], 0).await;
    let refusal = site.holdfast(&["files", "backup", &url], 1).await;
    assert!(refusal.contains("Mount its storage") && !disk.exists(), "{refusal}");

    std::fs::rename(&away, &disk).unwrap();
    site.holdfast(&["files", "backup", &url], 0).await;
}

/// Flips a bit in the largest file below the directory.
fn damage_a_pack(dir: &Path) {
    let pack = files_below(dir)
        .into_iter()
        .map(|path| dir.join(path))
        .max_by_key(|path| path.metadata().map_or(0, |it| it.len()))
        .unwrap();
    let mut bytes = std::fs::read(&pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(pack, bytes).unwrap();
}

#[tokio::test]
async fn a_deleted_key_comes_back_from_a_backup_as_it_was_last_or_at_a_time_or_name() {
    let site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    let target = tempfile::tempdir().unwrap();
    let url = format!("file://{}", target.path().display());
    let restore = async |flags: &[&str], code| {
        site.holdfast(&[&["files", "restore", "k", "--from", &url], flags].concat(), code).await
    };
    let mut key = Key::large(&site.cluster, "k");
    let first = site.visit(0, &mut key).await;
    let at = rfc3339(first.id.sequence);
    let earlier = key.clone();
    site.holdfast(&["files", "save", "k", "--name", "good"], 0).await;
    site.visit(0, &mut key).await;
    site.holdfast(&["files", "backup", &url, "--with-controllers"], 0).await;
    site.holdfast(&["keys", "delete", "k", "--yes"], 0).await;
    site.holdfast(&["files", "backup", &url], 0).await;
    site.holdfast(&["files", "verify", &url], 0).await;

    for flags in [["--at", at.as_str()], ["--save", "good"]] {
        restore(&flags, 0).await;
        site.wait_rows_in(0, &earlier).await;
        let restored = site.saved(&key).await;
        assert_eq!((restored.kind, restored.as_of_ms), (SaveKind::Restore, first.as_of_ms));
    }
    assert!(site.read(&earlier).await.1.is_resumed());
    site.wake(&mut earlier.clone()).await;
    assert!(restore(&["--at", "2001-01-01T00:00:00Z"], 1).await.contains("no save from"));
    restore(&["--restart"], 0).await;
    let head = site.visit(0, &mut key).await;

    damage_a_pack(target.path());
    assert!(restore(&[], 1).await.contains("nothing was restored"));
    assert_eq!(site.saved(&key).await, head);
}

#[tokio::test]
async fn a_verification_repairs_a_copy_before_it_returns() {
    let site = FilesCluster::start(plan().drones(1)).await;
    let mut key = Key::large(&site.cluster, "k");
    site.visit(0, &mut key).await;
    site.wait_copies(3).await;
    site.wait_rows_in(2, &key).await;
    damage_a_pack(site.objects(2, &key).keys().next().unwrap().parent().unwrap());
    site.holdfast(&["files", "verify"], 0).await;
    site.assert_rows_in(2, &key).await;
}
