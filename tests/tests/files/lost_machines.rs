//! The machine under a running backend is destroyed or cut off while clients write.

use super::database::Engine;
use super::service::{Service, Setup, plan};
use super::visitor::assert_none_lost;
use crate::support::wall_ms;
use futures::future::join_all;
use holdfast_api::BackendStatus;
use holdfast_api::files::{FilesState, SaveKind};
use holdfast_test_s3::Fault;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// SQLite with a ttl of 6 s, on one of two drones.
async fn setup() -> Setup {
    Setup::new(plan().drones(2).proxied_drones(), Engine::SqliteWal).await.short_ttl()
}

async fn assert_loss_is_reported(service: &Service, home: usize) {
    let loss = service.site.files(&service.key).await.loss.expect("a loss");
    assert_eq!(loss.drone, service.site.cluster.drones[home].label);
    service.site.wait_metric("holdfast_files_resumed_total 1").await;
    service.site.cluster.journal.assert_no_overlap();
}

/// Returns the time from the power-off to the first response at the same URL.
async fn destroy_under_writes(delay: Duration) -> Duration {
    const DATABASE_BYTES: u64 = 10_000_000;
    let mut service = setup().await.env("BALLAST_BYTES", DATABASE_BYTES).start().await;
    let visitor = service.visitor.clone();
    let writers = visitor.writers(16);
    visitor.wait_acks(100).await;
    sleep(delay).await;

    let (home, off) = (service.home().await, Instant::now());
    service.destroy(home).await;
    let before = visitor.acks().len();
    visitor.read_all().await;
    let took = off.elapsed();
    visitor.wait_acks(32).await;
    writers.finish().await;
    visitor.read_all().await;
    assert!(service.assert_saved().await.bytes >= DATABASE_BYTES);
    assert_ne!(service.home().await, home);
    assert_loss_is_reported(&service, home).await;
    println!("the URL responded {took:.2?} after the power-off, with all {before} acknowledged rows");
    took
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_with_a_machine_and_its_disk() {
    destroy_under_writes(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timed: make test-soak"]
async fn the_same_url_responds_within_seven_seconds_of_each_of_twenty_power_offs() {
    // A run mostly waits for its key to expire, so they overlap. The power-offs are spread over the second between two renewals.
    let runs = (0..20).map(async |run| {
        sleep(run * Duration::from_secs(5)).await;
        Box::pin(destroy_under_writes(run * Duration::from_millis(50))).await
    });
    let mut times = join_all(runs).await;
    times.sort();
    println!("from the power-off to the first response: {times:.2?}");
    assert!(times[19] <= Duration::from_secs(7));
}

#[tokio::test]
async fn a_machine_that_is_cut_off_acknowledges_nothing_more_and_sets_its_copy_aside_when_it_returns() {
    let service = setup().await.start().await;
    let (visitor, cluster) = (&service.visitor, &service.site.cluster);
    let writers = visitor.writers(4);
    visitor.wait_acks(20).await;

    // The proxy still reaches the backend, and the drone the store.
    let (home, backend, before) = (service.home().await, service.backend().await, visitor.acks());
    cluster.links[home].silence();
    // The writers wait for their saves, so it takes another request to start the successor.
    cluster.wait_status(&backend, BackendStatus::Terminated).await;
    visitor.read_all().await;
    assert_ne!(service.home().await, home);
    cluster.links[home].heal();
    let copy = service.wait_set_aside(home).await;
    assert_none_lost(&before, &service.engine.recover(cluster, &copy).await, "the copy that is set aside");

    visitor.wait_acks(20).await;
    writers.finish().await;
    visitor.read_all().await;
    service.assert_saved().await;
    assert_loss_is_reported(&service, home).await;
}

/// Returns how long before the power-off the oldest lost write was acknowledged.
async fn destroy_between_intervals(delay: Duration) -> Duration {
    let mut service = setup().await.files(json!({"save": "interval", "every_seconds": 1})).start().await;
    let visitor = service.visitor.clone();
    service.s3.set_fault(Some(Fault::HoldPuts));
    visitor.write().await;
    service.s3.set_fault(None);
    let (writers, began_ms) = (visitor.writers(2), wall_ms());
    service.wait_head("the interval brings a save", |head| head.as_of_ms > began_ms).await;
    sleep(delay).await;
    visitor.wait_acks(4).await;

    let (home, off_ms) = (service.home().await, wall_ms());
    service.destroy(home).await;
    drop(writers);
    let acks = visitor.acks();
    let found = visitor.read().await;
    let files = service.site.files(&service.key).await;
    let last_save = files.loss.and_then(|loss| loss.resumed_from).expect("a loss with a save");
    assert_eq!(last_save.kind, SaveKind::Running);
    let before: Vec<_> = acks.iter().copied().filter(|ack| ack.at_ms < last_save.as_of_ms).collect();
    assert!(!before.is_empty());
    assert_none_lost(&before, &found.rows, "the successor");
    // On a busy machine the first successor's key may have expired.
    assert!(found.is_resumed() || service.site.cluster.journal.events().len() > 2, "{found:?}");
    assert_loss_is_reported(&service, home).await;

    let oldest = acks.iter().find(|ack| found.rows.binary_search(&ack.row).is_err());
    let lost = Duration::from_millis(oldest.map_or(0, |ack| off_ms.saturating_sub(ack.at_ms)));
    println!("with an interval of 1 s, the writes of the last {lost:?} were lost");
    lost
}

#[tokio::test]
async fn with_an_interval_only_writes_after_the_last_save_are_lost_and_that_is_reported() {
    destroy_between_intervals(Duration::ZERO).await;
}

#[tokio::test]
#[ignore = "timed: make test-soak"]
async fn no_more_than_the_interval_and_one_upload_is_lost() {
    const UPLOAD: Duration = Duration::from_millis(300);
    for delay_ms in [500, 800, 900, 1_000] {
        let lost = destroy_between_intervals(Duration::from_millis(delay_ms)).await;
        assert!(lost <= Duration::from_secs(1) + UPLOAD);
    }
}

#[tokio::test]
async fn a_key_that_waits_names_its_drone_and_has_every_acknowledged_write_once_that_is_declared_lost() {
    let mut service = setup().await.files(json!({"on_loss": "wait"})).start().await;
    let writers = service.visitor.writers(4);
    service.visitor.wait_acks(20).await;
    let home = service.home().await;
    service.destroy(home).await;

    let Service { site, key, visitor, .. } = &service;
    let (drone, starts) = (&site.cluster.drones[home].label, site.cluster.journal.events());
    site.cluster.wait_free(&key.name).await;
    let refusal = site.wait_unavailable(key, "is lost").await;
    assert!(refusal.contains(drone), "{refusal}");
    assert_eq!(site.wait_state(key, FilesState::Lost).await.drone.as_ref(), Some(drone));
    assert_eq!(site.cluster.journal.events(), starts, "the writers' requests have started the key");

    site.holdfast(&["drones", "lost", drone, "--yes"], 0).await;
    visitor.read_all().await;
    visitor.wait_acks(20).await;
    writers.finish().await;
    visitor.read_all().await;
    assert_loss_is_reported(&service, home).await;
}
