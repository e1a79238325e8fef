//! Saves make progress although a key's backends keep restarting, and one that takes too long is reported.

use super::key::{Key, LARGE_BYTES};
use super::site::FilesCluster;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::SaveKind;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, SHORT, wait_slowly, wait_until};
use serde_json::json;
use std::time::Duration;

#[tokio::test]
async fn an_upload_outlives_its_backend_and_is_reported_once_it_is_overdue() {
    let store = Store::start().await;
    let site = FilesCluster::start(store.plan().drone_env("HOLDFAST_FILES_OVERDUE_AFTER", "5s")).await;
    let mut key = Key::plain(&site.cluster, "k");
    key.config["files"] = json!({"save": "interval", "every_seconds": 1});
    key.script = format!("[ -e ballast ] || head -c {LARGE_BYTES} /dev/urandom >ballast");
    store.s3.set_fault(Some(Fault::HoldPuts));
    let mut backend = site.wake_at(0, &mut key).await;
    wait_until("the upload has begun", LONG, async || (store.s3.held() > 0).then_some(()).ok_or(())).await;
    for _ in 0..3 {
        site.end(&backend.id).await;
        backend = site.wake(&mut key).await;
    }
    wait_slowly("the save is overdue", SHORT, async || {
        site.files(&key).await.problem.filter(|problem| problem.contains("overdue")).ok_or(())
    })
    .await;
    site.wait_reported("a save is overdue").await;

    store.s3.set_fault(None);
    let files = wait_until("the last backend is saved", LONG, async || {
        let files = site.files(&key).await;
        if files.head.is_some() { Ok(files) } else { Err(files) }
    })
    .await;
    assert_eq!((files.head.unwrap().kind, files.problem), (SaveKind::Running, None));
    // A request without a response is repeated under the same name. An upload that began again would have
    // other names.
    let uploaded: u64 = store.s3.objects().await.iter().map(|(_, bytes)| bytes).sum();
    assert!(uploaded < LARGE_BYTES as u64 * 3 / 2, "{uploaded} bytes were uploaded");
    site.end(&backend.id).await;
    site.saved(&key).await;
    site.visit(1, &mut key).await;
}

#[tokio::test]
async fn a_worker_that_always_restarts_before_its_final_save_is_saved() {
    let (store, site) = Store::with_site().await;
    let mut key = Key::new("k", json!({"command": ["sh", "-c", "echo row >>rows"]}));
    key.config["ready"] = json!("none");
    site.steer(0).await;
    store.s3.set_fault(Some(Fault::Slow(Duration::from_secs(3))));
    for _ in 0..4 {
        let id = site.connect(&key).await;
        site.cluster.wait_status(&id, BackendStatus::Terminated).await;
    }
    let head = site.files(&key).await.head.expect("a save");
    assert!(head.bytes > 0, "{head:?}");
}
