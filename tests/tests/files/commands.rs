//! `holdfast files`, on a `file://` store.

use super::key::Key;
use super::site::{Site, export};
use holdfast_api::files::{FilesHistory, FilesState, SaveKind};
use holdfast_tests::harness::Cluster;

async fn site() -> Site {
    Site::start(Cluster::builder().controllers(1).drones(2).files()).await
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
