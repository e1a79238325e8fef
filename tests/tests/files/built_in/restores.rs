//! The controllers are restored from a backup, and take over whatever is left of the store.

use super::copies::plan;
use crate::backup::restore;
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use crate::support::destroy_drone;
use holdfast_api::files::FilesStores;
use holdfast_tests::harness::{LONG, wait_until};
use std::path::{Path, PathBuf};

/// After a restore no key starts for one expiry.
pub const LEASE: &str = "renew=1s,soft=4s,hard=4500ms,expiry=6s";

/// Three complete copies and a backup of the controllers. The first key has changed since that backup, and
/// the second is newer.
async fn outdate_a_backup() -> (FilesCluster, PathBuf, [Key; 2]) {
    let site = FilesCluster::start(plan().lease(LEASE)).await;
    let mut keys = ["old", "new"].map(|name| Key::plain(&site.cluster, name));
    site.visit(0, &mut keys[0]).await;
    let backup = site.cluster.dir().join("backup");
    site.holdfast(&["snapshot", "save", backup.to_str().unwrap()], 0).await;
    for key in &mut keys {
        site.visit(0, key).await;
    }
    site.wait_copies(3).await;
    (site, backup, keys)
}

pub async fn restore_first(site: &mut FilesCluster, source: &Path) {
    restore(&mut site.cluster, source).await;
    site.cluster.wait_controller(0).await;
}

/// A take-over waits for the reports of the drones that it knows.
async fn wait_drones(site: &FilesCluster, count: u64) {
    wait_until("the drones are connected", LONG, async || {
        let FilesStores { stores } = site.get("files/stores").await.success()?;
        if stores.iter().any(|store| store.drones == count) { Ok(()) } else { Err(format!("{stores:?}")) }
    })
    .await;
}

/// Adds the other two controllers, whose data directories are empty.
async fn add_the_others(site: &mut FilesCluster) {
    for index in [1, 2] {
        site.cluster.restart_controller(index);
        site.cluster.add(index).await;
        site.cluster.wait_role(index, &["follower", "leader"]).await;
    }
}

/// Starts the key, which must have its rows and be told that it may have gone back.
async fn assert_is_told(site: &FilesCluster, key: &Key) {
    let starts = site.cluster.journal.events().len();
    let (_, found) = site.read(key).await;
    assert_eq!(found.rows, key.rows);
    assert!(site.files(key).await.loss.is_some());
    // On a busy machine the first backend's key may have expired.
    assert!(found.is_resumed() || site.cluster.journal.events().len() > starts + 1, "{found:?}");
}

#[derive(PartialEq)]
enum RestoreFrom {
    Survivor,
    EarlierBackup,
}

async fn lose_two_of_three(source: RestoreFrom) {
    let (mut site, backup, keys) = Box::pin(outdate_a_backup()).await;
    site.destroy_controller(1);
    site.destroy_controller(2);
    if source == RestoreFrom::Survivor {
        let rescued = holdfast_test_support::http::client()
            .get(format!("{}/ctrl/snapshot?consistency=local", site.url()))
            .send()
            .await
            .unwrap();
        std::fs::write(&backup, rescued.error_for_status().unwrap().bytes().await.unwrap()).unwrap();
    }
    restore_first(&mut site, &backup).await;
    wait_drones(&site, 2).await;
    site.steer(1).await;

    let refusal = site.holdfast(&["files", "take-over", "--yes"], 1).await;
    assert!(refusal.contains("--accept-loss"), "{refusal}");
    site.wait_unavailable(&keys[0], "files take-over").await;
    site.holdfast(&["files", "take-over", "--accept-loss", "--yes"], 0).await;
    for key in &keys {
        Box::pin(assert_is_told(&site, key)).await;
    }

    add_the_others(&mut site).await;
    site.wait_copies(3).await;
    for key in &keys {
        site.wait_rows_in(2, key).await;
    }
}

#[tokio::test]
async fn two_of_three_are_lost_and_the_survivor_is_restored() {
    lose_two_of_three(RestoreFrom::Survivor).await;
}

#[tokio::test]
async fn two_of_three_are_lost_and_an_earlier_backup_is_restored() {
    lose_two_of_three(RestoreFrom::EarlierBackup).await;
}

#[tokio::test]
async fn a_restore_with_all_directories_loses_nothing_and_finds_keys_that_the_backup_lacks() {
    let (mut site, backup, mut keys) = Box::pin(outdate_a_backup()).await;
    // The controller that is restored has never seen this key.
    site.cluster.controllers[0].terminate().await;
    let mut unseen = Key::plain(&site.cluster, "unseen");
    site.visit(0, &mut unseen).await;
    site.cluster.wipe(1);
    site.cluster.wipe(2);
    restore_first(&mut site, &backup).await;
    add_the_others(&mut site).await;
    wait_drones(&site, 2).await;

    site.holdfast(&["files", "take-over", "--yes"], 0).await;
    for key in keys.iter_mut().chain([&mut unseen]) {
        site.visit(1, key).await;
        assert_eq!(site.files(key).await.loss, None);
        site.wait_rows_in(0, key).await;
    }
    site.wait_copies(3).await;
}

#[tokio::test]
async fn all_three_are_lost_and_a_backup_of_the_files_brings_the_keys_back() {
    let mut site = FilesCluster::start(plan().lease(LEASE).drones(1)).await;
    let mut keys = [Key::large(&site.cluster, "idle"), Key::plain(&site.cluster, "changed")];
    for key in &mut keys {
        site.visit(0, key).await;
    }
    let url = format!("file://{}", site.cluster.dir().join("elsewhere").display());
    site.holdfast(&["files", "backup", &url, "--with-controllers"], 0).await;
    // This row is lost.
    site.visit(0, &mut keys[1].clone()).await;
    destroy_drone(&mut site.cluster.drones[0]).await;
    for index in 0..3 {
        site.destroy_controller(index);
    }

    let backup = site.cluster.dir().join("fetched");
    site.holdfast(&["snapshot", "fetch", &url, "-o", backup.to_str().unwrap()], 0).await;
    restore_first(&mut site, &backup).await;
    site.holdfast(&["files", "take-over", "--from", &url, "--accept-loss", "--yes"], 0).await;
    let urls = site.cluster.urls();
    site.cluster.add_drone(&urls).await;
    site.steer(1).await;
    for key in &mut keys {
        Box::pin(assert_is_told(&site, key)).await;
        site.visit(1, key).await;
        site.wait_rows_in(0, key).await;
    }
}

#[tokio::test]
async fn a_take_over_gets_the_last_save_from_a_drone_and_keeps_the_checkpoints_that_the_backup_has() {
    let mut site = FilesCluster::start(plan().drones(1)).await;
    let mut key = Key::plain(&site.cluster, "k");
    let url = format!("file://{}", site.cluster.dir().join("elsewhere").display());
    site.visit(0, &mut key).await;
    site.holdfast(&["files", "save", "k", "--name", "kept"], 0).await;
    site.visit(0, &mut key).await;
    site.holdfast(&["files", "backup", &url], 0).await;
    site.visit(0, &mut key).await;
    site.holdfast(&["files", "save", "k", "--name", "lost"], 0).await;
    let backup = site.cluster.dir().join("backup");
    site.holdfast(&["snapshot", "save", backup.to_str().unwrap()], 0).await;
    for index in 0..3 {
        site.destroy_controller(index);
    }

    restore_first(&mut site, &backup).await;
    wait_drones(&site, 1).await;
    site.holdfast(&["files", "take-over", "--from", &url, "--accept-loss", "--yes"], 0).await;
    site.wait_rows_in(0, &key).await;
    assert_eq!(Vec::from_iter(site.files(&key).await.checkpoints.into_keys()), ["kept"]);
    let archive = site.cluster.dir().join("kept.tar");
    site.holdfast(&["files", "export", "k", "--save", "kept", "-o", archive.to_str().unwrap()], 0).await;
}
