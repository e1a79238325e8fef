//! A drone's machine loses its power, and boots again on what ext4 or XFS has kept.
//!
//! The drone may then use a copy only if it was synced after its last backend had ended, or turns out to
//! equal the last save.

use super::database::Engine;
use super::key::Key;
use super::service::{Service, Setup, plan};
use super::site::FilesCluster;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesState;
use holdfast_api::files_record::Note;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{FileSystem, LONG, PowerCut, lacks_machines, wait_until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

/// Long enough for a drone to see, at an interval of 1 s, that a running backend's files have stopped
/// changing, and to sync them if it wanted to. Nothing shows when it has, and what the tests assert holds
/// either way.
const QUIET_FOR: Duration = Duration::from_secs(4);

/// A service whose files tear, with five acknowledged rows, after a quiet period.
async fn quiet_service(file_system: FileSystem) -> Service {
    let setup = Setup::new(plan().drone_machines(file_system), Engine::Generations).await;
    let service = setup.files(json!({"every_seconds": 1})).start().await;
    for _ in 0..5 {
        service.visitor.write().await;
    }
    sleep(QUIET_FOR).await;
    service
}

/// Replaces a file by an equal one that is only in the page cache. A capture without a stop has written the
/// original to the disk, so a power cut would not tear it.
fn unsync(service: &Service, name: &str) {
    service.site.cluster.drones[0].signal(Signal::SIGSTOP);
    let path = service.site.copies(0, "copies", &service.key)[0].join(name);
    let content = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    File::create_new(&path).unwrap().write_all(&content).unwrap();
}

/// Cuts the power while one more write waits for its save, and boots the machine again.
async fn cut_under_a_waiting_write(service: &mut Service) {
    let visitor = service.visitor.clone();
    service.s3.set_fault(Some(Fault::HoldPuts));
    let cut = async {
        wait_until("the write is being saved", LONG, async || {
            (service.s3.held() > 0).then_some(()).ok_or(())
        })
        .await;
        unsync(service, "rows.6");
        service.site.cluster.drones[0].power_off(PowerCut::AfterCommit);
        service.s3.set_fault(None);
        service.site.restart(0).await;
        // The successor's saves must not count for the write that waits.
        visitor.read_all().await;
        visitor.write().await;
    };
    let (response, ()) = tokio::join!(visitor.try_write(), cut);
    assert_eq!(response.unwrap().status, 502);
}

async fn assert_resumed_from_the_last_save(service: &Service) {
    service.visitor.read_all().await;
    service.visitor.write().await;
    service.assert_saved().await;
    assert_eq!(service.site.files(&service.key).await.loss.expect("a loss").drone, "dr-0");
    service.wait_set_aside(0).await;
    service.site.cluster.journal.assert_no_overlap();
}

async fn tear_a_quiet_copy(file_system: FileSystem) {
    if lacks_machines() {
        return;
    }
    let mut service = quiet_service(file_system).await;
    cut_under_a_waiting_write(&mut service).await;
    assert_resumed_from_the_last_save(&service).await;
    let torn = service.wait_set_aside(0).await;
    assert_eq!(fs::read(torn.join("rows.6")).unwrap(), b"", "the power cut has not torn the copy");
}

#[tokio::test]
async fn a_copy_that_was_written_after_a_quiet_period_is_not_trusted_on_ext4() {
    tear_a_quiet_copy(FileSystem::Ext4).await;
}

#[tokio::test]
async fn a_copy_that_was_written_after_a_quiet_period_is_not_trusted_on_xfs() {
    tear_a_quiet_copy(FileSystem::Xfs).await;
}

#[tokio::test]
async fn an_idle_backends_copy_is_used_after_a_power_cut_if_it_is_whole_and_otherwise_its_key_can_wait() {
    if lacks_machines() {
        return;
    }
    let setup = Setup::new(plan().drone_machines(FileSystem::Ext4), Engine::Generations).await;
    let mut service = setup.files(json!({"on_loss": "wait"})).start().await;
    service.visitor.write().await;
    service.site.sync_disk(0);
    service.site.reboot(0, PowerCut::Sudden).await;
    assert!(!service.visitor.read_all().await.is_resumed());
    assert_eq!(service.site.files(&service.key).await.loss, None);
    assert!(service.site.copies(0, "unsaved", &service.key).is_empty());

    service.visitor.write().await;
    unsync(&service, "rows.2");
    service.site.reboot(0, PowerCut::AfterCommit).await;
    let Service { site, key, visitor, .. } = &service;
    site.wait_state(key, FilesState::Lost).await;
    site.cluster.wait_free(&key.name).await;
    assert!(!site.try_connect(key).await.status.is_success());
    service.wait_set_aside(0).await;
    let restore = format!("{}/ctrl/key/files/restore", site.cluster.url(0));
    site.cluster.http.post(&restore, &json!({"name": key.name})).await.ok::<Value>();
    visitor.read_all().await;
}

#[tokio::test]
async fn after_a_reboot_a_busy_backends_copy_is_set_aside_and_no_acknowledged_write_is_lost() {
    if lacks_machines() {
        return;
    }
    let setup = Setup::new(plan().drone_machines(FileSystem::Xfs), Engine::SqliteWal).await;
    let mut service = setup.busy().start().await;
    let visitor = service.visitor.clone();
    let writers = visitor.writers(4);
    visitor.wait_acks(40).await;

    service.site.reboot(0, PowerCut::Sudden).await;
    visitor.read_all().await;
    visitor.wait_acks(20).await;
    writers.finish().await;
    assert_resumed_from_the_last_save(&service).await;
}

/// When the key's copy on `dr-0` was made. A download makes a new one.
fn copy_made_at(site: &FilesCluster, key: &Key) -> SystemTime {
    site.copies(0, "copies", key)[0].metadata().unwrap().created().unwrap()
}

async fn wait_synced(site: &FilesCluster, key: &Key) {
    wait_until("the copy is closed and synced", LONG, async || {
        let note = fs::read(site.copies(0, "copies", key)[0].with_file_name("note")).unwrap();
        let note: Note = serde_json::from_slice(&note).map_err(|error| error.to_string())?;
        if note.is_synced && note.opened.is_none() { Ok(()) } else { Err(format!("{note:?}")) }
    })
    .await;
}

/// Two drones, and a key whose files tear and are saved only when a backend has ended.
async fn two_machines(file_system: FileSystem) -> (Store, FilesCluster, Key) {
    let store = Store::start().await;
    let site = FilesCluster::start(store.plan().drone_machines(file_system)).await;
    let key = Engine::Generations.key(&site.cluster);
    (store, site, key)
}

#[tokio::test]
async fn a_power_cut_after_the_final_save_loses_nothing_and_a_synced_copy_needs_no_download() {
    if lacks_machines() {
        return;
    }
    for file_system in FileSystem::ALL {
        let (_store, mut site, mut key) = two_machines(file_system).await;
        for cut in [PowerCut::AfterCommit, PowerCut::Sudden] {
            site.visit(0, &mut key).await;
            site.reboot(0, cut).await;
        }
        site.visit(0, &mut key).await;
        wait_synced(&site, &key).await;
        let made_at = copy_made_at(&site, &key);
        site.reboot(0, PowerCut::AfterCommit).await;
        site.visit(0, &mut key).await;
        assert_eq!(copy_made_at(&site, &key), made_at, "{file_system}");
        assert_eq!(site.files(&key).await.loss, None, "{file_system}");
    }
}

/// Starts the key on `dr-0`, writes a row that is not saved, and cuts the power. The next backend must have
/// the last save.
async fn cut_after_a_start(site: &mut FilesCluster, key: &mut Key, cut: PowerCut) {
    let backend = site.wake_at(0, key).await;
    key.rows.pop();
    site.reboot(0, cut).await;
    site.cluster.wait_status(&backend.id, BackendStatus::Terminated).await;
    let (backend, found) = site.read(key).await;
    assert_eq!(found.rows, key.rows, "{cut:?}");
    // A sudden cut may undo the whole write, and leave a copy that equals the last save.
    assert!(found.is_resumed() || cut == PowerCut::Sudden, "the backend is not told of the loss");
    site.end(&backend.id).await;
    site.saved(key).await;
}

#[tokio::test]
async fn after_a_power_cut_right_after_a_download_the_key_goes_on_from_its_last_save() {
    if lacks_machines() {
        return;
    }
    for file_system in FileSystem::ALL {
        let (_store, mut site, mut key) = two_machines(file_system).await;
        for cut in [PowerCut::AfterCommit, PowerCut::Sudden] {
            site.visit(1, &mut key).await;
            cut_after_a_start(&mut site, &mut key, cut).await;
        }
    }
}

#[tokio::test]
async fn a_synced_copy_is_not_trusted_once_a_backend_has_started_on_it() {
    if lacks_machines() {
        return;
    }
    for file_system in FileSystem::ALL {
        let (_store, mut site, mut key) = two_machines(file_system).await;
        for cut in [PowerCut::AfterCommit, PowerCut::Sudden] {
            site.visit(0, &mut key).await;
            wait_synced(&site, &key).await;
            cut_after_a_start(&mut site, &mut key, cut).await;
        }
    }
}
