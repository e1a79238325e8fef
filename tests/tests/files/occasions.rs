//! When a running backend is saved although no response waits, and when it is left alone.

use super::database::Engine;
use super::key::saved_at_the_end;
use super::service::{Service, Setup, plan};
use super::site::FilesCluster;
use holdfast_api::BackendStatus;
use holdfast_api::files::{FilesState, SaveKind};
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, skip};
use nix::sys::signal::Signal;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;

/// It has one row that no save has.
async fn unsaved() -> Service {
    let service = Setup::new(plan(), Engine::SqliteWal).await.files(saved_at_the_end()).start().await;
    service.visitor.write().await;
    assert_eq!(service.site.files(&service.key).await.head, None);
    service
}

/// Also returns the address of its drone's metrics.
async fn with_metrics(engine: Engine, files: Value) -> (Service, SocketAddr) {
    let mut setup = Setup::new(plan(), engine).await.files(files);
    let metrics = setup.site.restart_with_metrics(0).await;
    (setup.start().await, metrics)
}

async fn stops(service: &Service, metrics: SocketAddr) -> u64 {
    service.site.drone_metric(metrics, "stop_seconds_count").await
}

#[tokio::test]
async fn a_backend_that_is_not_writing_is_stopped_for_a_save_only_if_it_maps_a_changed_file() {
    for (engine, is_stopped) in [(Engine::Mapping, true), (Engine::SqliteWal, false)] {
        let (service, metrics) = with_metrics(engine, saved_at_the_end()).await;
        let file_system = statfs(&service.site.cluster.dir()).unwrap().filesystem_type();
        if file_system != EXT4_SUPER_MAGIC {
            return skip("the temporary directory is not on ext4");
        }
        for _ in 0..2 {
            service.visitor.write().await;
            service.site.holdfast(&["files", "save", "k"], 0).await;
        }
        service.assert_saved().await;
        assert_eq!(stops(&service, metrics).await > 0, is_stopped);
    }
}

#[tokio::test]
async fn a_backend_whose_files_do_not_change_is_never_stopped_and_costs_no_request() {
    let (service, metrics) = with_metrics(Engine::SqliteWal, json!({"every_seconds": 1})).await;
    let costs = async || (stops(&service, metrics).await, service.s3.requests());
    let post_nothing =
        async || assert_eq!(service.visitor.send(Method::POST, "/").await.unwrap().status, 200);
    service.visitor.write().await;
    // The first read after a write changes a mark in the file that SQLite keeps mapped.
    post_nothing().await;
    let idle = costs().await;

    // Time must pass for two scans.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(costs().await, idle);
    post_nothing().await;
    let before = costs().await;
    assert_eq!(before.1, idle.1);
    service.visitor.write().await;
    let after = costs().await;
    assert!(after.1 > before.1, "{before:?} became {after:?}");
}

#[tokio::test]
async fn files_save_saves_a_running_backend() {
    let service = unsaved().await;
    let backend = service.backend().await;
    service.site.holdfast(&["files", "save", "k"], 0).await;
    assert_eq!(service.assert_saved().await.kind, SaveKind::Running);
    assert_eq!(service.site.files(&service.key).await.state, FilesState::Running);
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn a_reloaded_drone_saves_the_backend_that_it_adopts() {
    let mut service = unsaved().await;
    service.site.cluster.drones[0].signal(Signal::SIGHUP);
    service.site.cluster.drones[0].wait(LONG).await;
    service.site.restart(0).await;
    service.wait_head("the backend is saved", |head| head.kind == SaveKind::Running).await;
    service.assert_saved().await;
}

#[tokio::test]
async fn a_key_that_restarts_before_its_save_is_done_is_saved_all_the_same() {
    let service = unsaved().await;
    service.s3.set_fault(Some(Fault::HoldPuts));
    service.site.end(&service.backend().await).await;
    let (successor, _) = service.site.read(&service.key).await;
    service.s3.set_fault(None);
    let head = service.wait_head("the successor is saved", |head| head.kind == SaveKind::Running).await;
    assert_eq!(json!(head.id.generation.token), json!(successor.fencing_token));
    service.assert_saved().await;
}

#[tokio::test]
async fn a_new_epoch_ends_a_running_backend_and_its_successor_is_saved_again() {
    let service = Setup::new(plan(), Engine::SqliteWal).await.start().await;
    service.visitor.write().await;
    let (backend, before) = (service.backend().await, service.assert_saved().await);

    // A cluster that still owns its store keeps its epoch, so another one takes the store first.
    let other = FilesCluster {
        cluster: plan().files_store(&service.s3.url(), &service.s3.variables()).start().await,
    };
    other.wait_reported("files take-over").await;
    other.holdfast(&["files", "take-over", "--yes"], 0).await;
    drop(other);
    service.site.holdfast(&["files", "take-over", "--yes"], 0).await;
    // The drone finds out at its next save.
    let written = service.visitor.try_write().await.and_then(|answer| answer.success::<Value>());
    assert!(written.is_err(), "{written:?}");
    service.site.cluster.wait_status(&backend, BackendStatus::Terminated).await;

    service.visitor.write().await;
    service.visitor.read_all().await;
    let after = service.assert_saved().await;
    assert_eq!((after.kind, after.id.generation.epoch), (SaveKind::Running, before.id.generation.epoch + 2));
    service.site.cluster.journal.assert_no_overlap();
}
