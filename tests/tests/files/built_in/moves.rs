//! `holdfast files move` takes every key and its history to another store.

use super::copies::STORE;
use crate::files::key::Key;
use crate::files::site::{FilesCluster, holdfast, rows_in, untar};
use holdfast_api::files::{FilesHistory, FilesState, Save};
use holdfast_test_s3::{Fault, S3};
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};

/// It takes a drone that has the key's store.
async fn history(site: &FilesCluster, key: &Key) -> Vec<Save> {
    let path = format!("key/files/history?name={}", key.name);
    wait_slowly("a drone reads the history", LONG, async || site.get(&path).await.success::<FilesHistory>())
        .await
        .saves
}

async fn rows_of(site: &FilesCluster, s3: &S3, store: &str, key: &Key, save: &Save) -> Vec<u64> {
    let archive = site.cluster.dir().join("save.tar").display().to_string();
    let id = save.id.to_string();
    let export = ["files", "export", &key.name, "--save", &id, "--files-store", store, "-o", &archive];
    holdfast(&[&["--controller", &site.url()], &export[..]].concat(), &s3.variables(), 0).await;
    rows_in(untar(archive).await.path())
}

/// Drains the drones, moves the keys, and restarts the drones with the new store.
pub async fn switch(site: &mut FilesCluster, s3: &S3, store: &str) {
    for drone in &site.cluster.drones {
        site.holdfast(&["drones", "drain", &drone.label], 0).await;
    }
    holdfast(&["--controller", &site.url(), "files", "move", store], &s3.variables(), 0).await;
    for index in 0..site.cluster.drones.len() {
        site.cluster.drones[index].terminate().await;
        site.cluster.drones[index].set_flag("--files-store", store);
        site.restart(index).await;
    }
}

/// Checks each key's history in the new store, and then wakes it on a drone that has to download it.
async fn move_all(site: &mut FilesCluster, s3: &S3, store: &str, keys: &mut [Key], drone: usize) {
    let mut histories = Vec::new();
    for key in keys.iter() {
        histories.push(history(site, key).await);
    }
    switch(site, s3, store).await;
    for (key, saves) in keys.iter_mut().zip(histories) {
        assert_eq!(site.files(key).await.store, store);
        assert_eq!(history(site, key).await, saves);
        // Each visit has added one row.
        let mut lengths = Vec::new();
        for save in saves.iter().rev() {
            let rows = rows_of(site, s3, store, key, save).await;
            assert!(key.rows.starts_with(&rows), "{rows:?} in {save:?}");
            lengths.push(rows.len());
        }
        assert!((1..=key.rows.len()).all(|length| lengths.contains(&length)), "{lengths:?}");
        site.visit(drone, key).await;
        assert_eq!(site.files(key).await.loss, None);
    }
}

#[tokio::test]
async fn every_key_moves_with_its_history_from_s3_to_the_controllers_and_back() {
    let s3 = S3::start().await;
    let plan = Cluster::builder().drones(2).files_dirs().files_store(&s3.url(), &s3.variables());
    let mut site = FilesCluster::start(plan).await;
    let mut keys = vec![Key::large(&site.cluster, "large"), Key::plain(&site.cluster, "small")];
    let mut deleted = Key::plain(&site.cluster, "deleted");
    for index in [0, 1, 1] {
        site.visit(0, &mut keys[index]).await;
    }
    site.visit(0, &mut deleted).await;
    site.holdfast(&["files", "delete", "deleted", "--yes"], 0).await;
    deleted.rows.clear();

    Box::pin(move_all(&mut site, &s3, STORE, &mut keys, 1)).await;
    site.wait_copies(3).await;
    site.wait_rows_in(2, &keys[0]).await;
    let mut new = Key::plain(&site.cluster, "new");
    site.visit(1, &mut new).await;
    keys.push(new);

    Box::pin(move_all(&mut site, &s3, &s3.url(), &mut keys, 0)).await;
    site.visit(1, &mut deleted).await;
    let refusal = site.holdfast(&["files", "export", "small"], 1).await;
    assert!(refusal.contains(&format!("add --files-store {}", s3.url())), "{refusal}");
}

#[tokio::test]
async fn a_full_store_moves_with_the_changes_that_it_has_refused() {
    let s3 = S3::start().await;
    let plan =
        Cluster::builder().controllers(1).drones(2).files_dirs().files_store(&s3.url(), &s3.variables());
    let mut site = FilesCluster::start(plan).await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    let backend = site.wake_at(0, &mut key).await;
    s3.set_fault(Some(Fault::Full));
    site.end(&backend.id).await;
    site.wait_state(&key, FilesState::Unsaved).await;

    site.holdfast(&["drones", "drain", &site.cluster.drones[0].label], 0).await;
    holdfast(&["--controller", &site.url(), "files", "move", STORE], &s3.variables(), 0).await;
    for index in [0, 1] {
        site.cluster.drones[index].kill9();
        site.cluster.drones[index].set_flag("--files-store", STORE);
        site.restart(index).await;
    }
    site.saved(&key).await;
    site.visit(1, &mut key).await;
    assert_eq!(site.files(&key).await.loss, None);
}
