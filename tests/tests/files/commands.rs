//! `holdfast files`, on a `file://` store.

use super::key::Key;
use super::site::{FilesCluster, export};
use holdfast_api::files::{FilesHistory, FilesState, Save, SaveKind};
use holdfast_tests::harness::Cluster;
use std::fs;
use std::path::{Path, PathBuf};

async fn site() -> FilesCluster {
    FilesCluster::start(Cluster::builder().controllers(1).drones(2).files()).await
}

#[tokio::test]
async fn a_restore_and_a_deletion_outdate_every_copy_and_need_a_free_key() {
    let site = site().await;
    let mut key = Key::plain(&site.cluster, "ledger");
    let first = site.visit(0, &mut key).await;
    let backend = site.wake_at(1, &mut key).await;
    for args in [&["files", "restore", "ledger"][..], &["files", "delete", "ledger", "--yes"]] {
        let said = site.holdfast(args, 1).await;
        assert!(said.contains("KeyHeld"), "{said}");
    }
    site.end(&backend.id).await;
    site.holdfast(&["files", "save", "ledger"], 0).await;
    let second = site.saved(&key).await;

    let FilesHistory { saves } = site.get("key/files/history?name=ledger").await.ok();
    assert_eq!(saves, [second, first]);
    for args in [&["files", "history", "ledger"][..], &["files", "show", "ledger"]] {
        let said = site.holdfast(args, 0).await;
        assert!(said.contains(&second.id.to_string()), "{said}");
    }
    assert!(site.holdfast(&["files", "list"], 0).await.contains("ledger"));

    site.holdfast(&["files", "restore", "ledger", "--save", "1-1-1"], 1).await;
    assert_eq!(site.saved(&key).await, second);
    site.holdfast(&["files", "restore", "ledger", "--save", &first.id.to_string()], 0).await;
    key.rows.truncate(1);
    site.visit(1, &mut key).await;

    site.holdfast(&["files", "delete", "ledger", "--yes"], 0).await;
    assert_eq!(site.files(&key).await.state, FilesState::Deleted);
    key.rows.clear();
    site.visit(1, &mut key).await;
    site.visit(0, &mut key).await;
}

#[tokio::test]
async fn an_export_is_imported_as_another_key_and_over_its_own() {
    let site = site().await;
    let [mut original, mut twin] = ["original", "twin"].map(|name| Key::plain(&site.cluster, name));
    site.visit(0, &mut original).await;
    site.visit(1, &mut original).await;
    let (store, archive) = (site.files(&original).await.store, site.cluster.dir().join("original.tar"));
    let rows = export(&original, &store, &[], &archive).await;
    assert_eq!(rows, original.rows);
    site.visit(1, &mut original).await;

    for key in [&mut twin, &mut original] {
        site.holdfast(&["files", "import", &key.name, archive.to_str().unwrap(), "--files-store", &store], 0)
            .await;
        assert_eq!(site.saved(key).await.kind, SaveKind::Import);
        (key.rows, key.last_row) = (rows.clone(), 10);
        site.visit(1, key).await;
        site.visit(0, key).await;
    }
}

#[tokio::test]
async fn a_drone_without_a_store_never_gets_a_key_with_files() {
    let mut site = site().await;
    site.cluster.drones[1].terminate().await;
    site.cluster.drones[1].unset_flag("--files-store");
    site.restart(1).await;
    let [mut saved, new] = ["saved", "new"].map(|name| Key::plain(&site.cluster, name));
    site.visit(0, &mut saved).await;

    site.steer(1).await;
    assert_eq!(site.cluster.connect_ready("without-files").await.drone.as_deref(), Some("dr-1"));
    for key in [&saved, &new] {
        let refusal = site.try_connect(key).await;
        assert!(refusal.status == 503 && refusal.json()["kind"] == "NoDroneAvailable", "{refusal:?}");
    }
    site.visit(0, &mut saved).await;
}

#[derive(Clone, Copy, PartialEq)]
enum Damage {
    FlipBit,
    Remove,
}

/// Flips a bit in the summary of the last manifest of a key that has no packs, or removes that manifest.
fn damage_last_manifest(store: &str, key: &Key, damage: Damage) {
    let children = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let is_its = |dir: &PathBuf| dir.file_name().unwrap().to_str().unwrap().starts_with(&key.name);
    let folder = children(&Path::new(store.strip_prefix("file://").unwrap()).join("keys")).find(is_its);
    let manifest = children(&folder.unwrap()).max().unwrap();
    let mut bytes = fs::read(&manifest).unwrap();
    bytes[60] ^= 1;
    if damage == Damage::Remove { fs::remove_file(manifest) } else { fs::write(manifest, bytes) }.unwrap();
}

async fn history(site: &FilesCluster, key: &Key) -> Vec<Save> {
    site.get(&format!("key/files/history?name={}", key.name)).await.ok::<FilesHistory>().saves
}

#[tokio::test]
async fn a_damaged_or_missing_last_manifest_hides_no_earlier_save() {
    let site = site().await;
    for (name, damage) in [("flipped", Damage::FlipBit), ("removed", Damage::Remove)] {
        let mut key = Key::plain(&site.cluster, name);
        let first = site.visit(0, &mut key).await;
        let second = site.visit(0, &mut key).await;
        damage_last_manifest(&site.files(&key).await.store, &key, damage);
        assert_eq!(history(&site, &key).await, [second, first]);
        let said = site.holdfast(&["files", "restore", name], 1).await;
        assert!(said.contains(&format!("`--save {}`", first.id)) && said.contains("ChangeUnsafe"), "{said}");

        site.holdfast(&["files", "restore", name, "--save", &first.id.to_string()], 0).await;
        assert_eq!(history(&site, &key).await.last(), Some(&first));
        key.rows.truncate(1);
        site.visit(1, &mut key).await;
    }
}

#[tokio::test]
async fn after_a_take_over_a_damaged_largest_save_stops_starts_and_none_of_the_remedies() {
    let first = site().await;
    let mut keys = ["restored", "imported", "deleted"].map(|name| Key::plain(&first.cluster, name));
    let mut earlier = Vec::new();
    for key in &mut keys {
        earlier.push(first.visit(0, key).await);
        first.visit(0, key).await;
    }
    let store = first.files(&keys[0]).await.store;
    let archive = first.cluster.dir().join("archive.tar");
    export(&keys[1], &store, &[], &archive).await;
    keys.iter().for_each(|key| damage_last_manifest(&store, key, Damage::FlipBit));

    let site =
        FilesCluster { cluster: Cluster::builder().controllers(1).files_store(&store, &[]).start().await };
    site.wait_reported("files take-over").await;
    site.holdfast(&["files", "take-over", "--yes"], 0).await;
    for key in &mut keys {
        key.config = Key::plain(&site.cluster, &key.name).config;
    }
    let [mut restored, mut imported, mut deleted] = keys;
    let message = site.failed_start(&restored).await;
    assert!(message.contains("is damaged"), "{message}");

    assert_eq!(history(&site, &restored).await, earlier[..1]);
    site.holdfast(&["files", "restore", "restored"], 1).await;
    site.holdfast(&["files", "restore", "restored", "--save", &earlier[0].id.to_string()], 0).await;
    restored.rows.truncate(1);
    site.holdfast(&["files", "import", "imported", archive.to_str().unwrap(), "--files-store", &store], 0)
        .await;
    assert_eq!(history(&site, &imported).await.last(), Some(&earlier[1]));
    site.holdfast(&["files", "delete", "deleted", "--yes"], 0).await;
    deleted.rows.clear();
    for key in [&mut restored, &mut imported, &mut deleted] {
        site.visit(0, key).await;
    }
}
