//! A prefix belongs to one cluster, and the store knows the newest files without any.

use super::key::Key;
use super::site::{FilesCluster, export};
use super::store::Store;
use crate::backup::restore;
use holdfast_api::files::{FilesState, FilesStores};
use holdfast_api::files_record::Note;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{FileSystem, LONG, PowerCut, kill_writers_below, lacks_machines, wait_until};
use serde_json::json;
use std::time::{Duration, Instant};

/// After a restore no key starts for one expiry, and after a take-over a drone has as long to list its unsaved files.
const LEASE: &str = "renew=1s,soft=4s,hard=4500ms,expiry=6s";
const EXPIRY: Duration = Duration::from_secs(6);

/// Takes the store over once so many drones are connected.
async fn take_over(site: &FilesCluster, drones: u64) {
    wait_until("the drones are connected", LONG, async || {
        let FilesStores { stores } = site.get("files/stores").await.success()?;
        if stores.iter().any(|store| store.drones >= drones) { Ok(()) } else { Err(format!("{stores:?}")) }
    })
    .await;
    site.holdfast(&["files", "take-over", "--yes"], 0).await;
}

#[tokio::test]
async fn controllers_from_an_old_backup_serve_the_newest_files_after_a_take_over() {
    let store = Store::start().await;
    let mut site = FilesCluster::start(store.plan().lease(LEASE)).await;
    let [mut old, mut new, mut unsaved, mut wanted] =
        ["old", "new", "unsaved", "wanted"].map(|name| Key::plain(&site.cluster, name));
    for key in [&mut old, &mut unsaved] {
        site.visit(1, key).await;
    }
    let backup = site.cluster.dir().join("backup");
    site.holdfast(&["snapshot", "save", backup.to_str().unwrap()], 0).await;
    for key in [&mut old, &mut new, &mut unsaved, &mut wanted] {
        site.visit(0, key).await;
    }
    store.s3.set_fault(Some(Fault::Full));
    for key in [&mut unsaved, &mut wanted] {
        let backend = site.wake_at(0, key).await;
        site.end(&backend.id).await;
    }

    restore(&mut site.cluster, &backup).await;
    site.cluster.wait_controller(0).await;
    site.wait_reported("files take-over").await;
    store.s3.set_fault(None);
    site.steer(1).await;
    site.wait_unavailable(&old, "files take-over").await;
    let message = site.failed_start(&new).await;
    assert!(message.contains("files take-over"), "{message}");

    let began = Instant::now();
    site.holdfast(&["files", "take-over", "--yes"], 0).await;
    // The backup knows nothing of this key, and its newest row is only on the drone that takes no backends. The first start
    // fails if that drone is still saving the row.
    site.outcome(&site.connect(&wanted).await).await;
    let (_, found) = site.read(&wanted).await;
    let may_be_given_up = began.elapsed() > EXPIRY && found.rows == wanted.rows[..wanted.rows.len() - 1];
    assert!(found.rows == wanted.rows || may_be_given_up, "{found:?}");
    // No start asks for this one until its home has brought it.
    let note = site.copies(0, "copies", &unsaved)[0].with_file_name("note");
    wait_until("the home has closed its copy", LONG, async || {
        let note: Note =
            serde_json::from_slice(&std::fs::read(&note).unwrap()).map_err(|error| error.to_string())?;
        if note.opened.is_none() { Ok(()) } else { Err(format!("{note:?}")) }
    })
    .await;
    for key in [&mut old, &mut new, &mut unsaved] {
        site.visit(1, key).await;
    }
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn after_a_take_over_the_keys_of_a_late_drone_wait_or_are_told_of_a_possible_loss() {
    let store = Store::start().await;
    let mut site = FilesCluster::start(store.plan().lease(LEASE)).await;
    let [mut waits, mut resumes] = ["waits", "resumes"].map(|name| Key::plain(&site.cluster, name));
    waits.config["files"]["on_loss"] = json!("wait");
    for key in [&mut waits, &mut resumes] {
        site.visit(1, key).await;
    }
    let backup = site.cluster.dir().join("backup");
    site.holdfast(&["snapshot", "save", backup.to_str().unwrap()], 0).await;
    let saved_rows = resumes.rows.clone();
    for key in [&mut waits, &mut resumes] {
        site.wake_at(0, key).await;
    }
    site.cluster.drones[0].kill9();
    kill_writers_below(&site.data_dir(0));

    restore(&mut site.cluster, &backup).await;
    site.cluster.wait_controller(0).await;
    site.steer(1).await;
    take_over(&site, 1).await;
    site.wait_reported("drone dr-0 has not reported its files since the take-over").await;
    site.wait_unavailable(&waits, "has not reported since the take-over").await;
    let (_, found) = site.read(&resumes).await;
    assert!(found.is_resumed() && found.rows == saved_rows, "{found:?}");
    assert!(site.files(&resumes).await.loss.is_some());

    site.restart(0).await;
    wait_until("the late drone has saved its files", LONG, async || {
        site.files(&waits).await.head.filter(|head| head.id.generation.epoch == 2).ok_or(())
    })
    .await;
    site.visit(1, &mut waits).await;
    assert_eq!(site.files(&waits).await.loss, None);
}

#[tokio::test]
async fn after_a_power_cut_and_a_take_over_each_key_waits_only_if_its_own_files_are_in_doubt() {
    if lacks_machines() {
        return;
    }
    let store = Store::start().await;
    let mut site = FilesCluster::start(store.plan().drone_machines(FileSystem::Ext4).lease(LEASE)).await;
    let backup = site.cluster.dir().join("backup");
    site.holdfast(&["snapshot", "save", backup.to_str().unwrap()], 0).await;
    let [mut changed, mut equal, mut damaged] = ["changed", "equal", "damaged"].map(|name| {
        let mut key = Key::plain(&site.cluster, name);
        key.config["files"]["on_loss"] = json!("wait");
        key
    });
    site.visit(0, &mut changed).await;
    for key in [&mut changed, &mut equal, &mut damaged] {
        site.wake_at(0, key).await;
    }
    for name in ["equal", "damaged"] {
        site.holdfast(&["files", "save", name], 0).await;
    }
    let objects = store.s3.objects().await;
    let (manifest, _) = objects.iter().rfind(|(name, _)| name.contains("damaged")).unwrap();
    store.s3.put(manifest, b"not a manifest".to_vec()).await;
    site.sync_disk(0);
    site.cluster.drones[0].power_off(PowerCut::AfterCommit);

    restore(&mut site.cluster, &backup).await;
    site.cluster.wait_controller(0).await;
    site.restart(0).await;
    take_over(&site, 2).await;
    site.wait_state(&changed, FilesState::Lost).await;
    site.wait_unavailable(&changed, "dr-0").await;
    site.saved(&equal).await;
    site.visit(1, &mut equal).await;
    assert_eq!(site.files(&equal).await.loss, None);
    // This key could not start if the damaged one kept the drone from reporting.
    let mut new = Key::plain(&site.cluster, "new");
    new.config["files"]["on_loss"] = json!("wait");
    site.visit(1, &mut new).await;
}

#[tokio::test]
async fn a_second_cluster_on_the_prefix_changes_no_object_and_an_export_needs_no_cluster() {
    let (store, first) = Store::with_site().await;
    let mut key = Key::plain(&first.cluster, "k");
    first.visit(0, &mut key).await;
    first.visit(1, &mut key).await;
    let before = store.contents().await;

    let second = FilesCluster { cluster: store.plan().drones(1).start().await };
    second.wait_reported("files take-over").await;
    for name in ["k", "other"] {
        let message = second.failed_start(&Key::plain(&second.cluster, name)).await;
        assert!(message.contains("files take-over"), "{message}");
    }
    second.holdfast(&["--timeout", "2s", "files", "delete", "k", "--yes"], 1).await;
    let after = store.contents().await;
    assert!(after == before, "{:?} became {:?}", before.keys(), after.keys());
    first.visit(0, &mut key).await;

    drop((first, second));
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        export(&key, &store.s3.url(), &store.s3.variables(), &dir.path().join("k.tar")).await,
        key.rows
    );
}
