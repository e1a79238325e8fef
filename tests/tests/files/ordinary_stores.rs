//! What stores do by their documentation harms no key, and what a key costs there.

use super::database::Engine;
use super::key::Key;
use super::service::{Setup, plan};
use super::store::Store;
use futures::future::join_all;
use holdfast_api::BackendStatus;
use holdfast_test_s3::{Fault, Requests};
use holdfast_tests::harness::kill_writers_below;
use serde_json::Value;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test]
async fn the_keys_of_a_lost_machine_do_not_each_write_the_drones_probe() {
    let (store, mut site) = Store::with_site().await;
    let mut keys =
        Vec::from_iter((0..6).map(|it| Key::plain(&site.cluster, &format!("k{it}")).with_short_ttl()));
    for key in &mut keys {
        site.wake_at(0, key).await;
        site.holdfast(&["files", "save", &key.name], 0).await;
    }
    site.steer(1).await;
    store.s3.set_fault(Some(Fault::OneWriteASecond));
    site.cluster.drones[0].kill9();
    kill_writers_below(&site.data_dir(0));

    for key in &keys {
        site.cluster.wait_free(&key.name).await;
    }
    join_all(keys.iter_mut().map(|key| site.wake(key))).await;
    assert_eq!(store.s3.take_requests().refused, 0);
}

#[tokio::test]
async fn a_fault_of_seconds_fails_no_write_and_no_wake_and_one_that_lasts_is_named() {
    let service = Setup::new(plan().drones(2), Engine::Plain).await.start().await;
    let site = &service.site;
    let mut moving = Key::plain(&site.cluster, "moving");
    site.visit(0, &mut moving).await;
    site.steer(1).await;
    service.s3.set_fault(Some(Fault::IgnoresOne));
    service.visitor.try_write().await.unwrap().ok::<Value>();

    service.s3.set_fault(Some(Fault::Refuses(503, "SlowDown")));
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        service.s3.set_fault(None);
    };
    let wake = async { site.outcome(&site.connect(&moving).await).await };
    let (written, woken, ()) = tokio::join!(service.visitor.try_write(), wake, heal);
    written.unwrap().ok::<Value>();
    assert_eq!(woken.status, BackendStatus::Ready, "{woken:?}");

    service.s3.set_fault(Some(Fault::Refuses(400, "KMS.DisabledException")));
    let _writer = service.visitor.writers(1);
    site.wait_reported("the bucket's encryption key cannot be used (400 KMS.DisabledException)").await;
}

/// The rows of the first table of costs in `docs/operating/files.md`.
#[tokio::test]
async fn a_key_makes_the_requests_that_the_manual_counts() {
    let (store, mut site) = Store::with_site().await;
    // Both drones try to claim a new store. If the slower claim stalls, its duplicate would be counted below.
    for drone in 0..2 {
        site.cluster.drones[drone].kill9();
        site.restart(drone).await;
    }
    let mut key = Key::plain(&site.cluster, "k");
    let first = site.visit(0, &mut key).await;
    let history = site.holdfast(&["files", "history", "k"], 0).await;
    let assert_made = |what: &str, puts, gets, own_listings: u64| {
        let made = store.s3.take_requests();
        // The drone may have had to read the store's owner again.
        let listings = made.listings.clamp(own_listings, own_listings + u64::from(puts > 0));
        assert_eq!(made, Requests { puts, gets, listings, ..Requests::default() }, "{what}");
    };
    store.s3.take_requests();

    for (drone, gets) in [(0, 0), (0, 0), (1, 1)] {
        site.steer(drone).await;
        site.end(&site.read(&key).await.0.id).await;
        assert_eq!(site.saved(&key).await, first);
        assert_made("a wake that only reads", 0, gets, 0);
    }
    assert_eq!(site.holdfast(&["files", "history", "k"], 0).await, history);
    store.s3.take_requests();

    let backend = site.wake(&mut key).await;
    site.holdfast(&["files", "save", "k"], 0).await;
    assert_made("a backend's first save, of a key with one object", 1, 2, 0);
    site.wake(&mut key).await;
    site.holdfast(&["files", "save", "k"], 0).await;
    assert_made("a further save", 1, 0, 0);
    site.end(&backend.id).await;
    site.saved(&key).await;
    assert_made("the final save, of a key with three objects", 1, 4, 0);
}
