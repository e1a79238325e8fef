//! What a client does by itself when a lease runs out: it ends a block that ignores the loss, and its watch stops
//! naming the holder.

use super::checks::{TTL_S, assert_name_holders, assert_print};
use super::locker::{Kind, LIBRARIES, Locker, Route, key_of};
use super::plan;
use crate::support::lock_request;
use futures::future::join_all;
use holdfast_api::lock::AcquireLock;
use holdfast_tests::harness::{Cluster, SHORT};
use std::time::Duration;
use tokio::time::Instant;

async fn outlast_the_lease(cluster: &Cluster, kind: Kind) {
    let (client, key) = (cluster.client(), key_of("stubborn", kind));
    let mut holder = Route::to(cluster.urls()).start(kind, &key, &["stubborn", &key, &TTL_S.to_string()]);
    let token = holder.token(Instant::now() + SHORT).await;
    client.prevent_renewal(&key, "").await.unwrap();

    let request = AcquireLock { wait_ms: Some(20_000), ..lock_request(&key) };
    assert!(client.acquire_lock(&request).await.unwrap().token > token);
    assert!(holder.has_exited(), "{holder} runs beside the next holder");
    let output = holder.exit(SHORT).await;
    let said = String::from_utf8_lossy(&output.stderr);
    let is_named = said.contains(&format!("ending the process, because the key \"{key}\" is lost"));
    assert!(!output.status.success() && is_named, "{holder}: {output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_ignores_its_loss_is_ended_before_the_next_holder_gets_the_key() {
    let cluster = plan(1).start().await;
    join_all(LIBRARIES.map(|kind| outlast_the_lease(&cluster, kind))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_watch_says_that_it_does_not_know_after_a_ttl_without_contact() {
    let mut cluster = plan(1).start().await;
    let route = Route::to(cluster.urls());
    let mut watchers: Vec<Locker> =
        LIBRARIES.map(|kind| route.start(kind, "leader", &["holders", "leader"])).into();
    assert_print(&mut watchers, "none").await;
    let request = AcquireLock { ttl_ms: Some(TTL_S * 1000), ..lock_request("leader") };
    cluster.client().acquire_lock(&request).await.unwrap();
    assert_name_holders(&cluster, &mut watchers).await;

    cluster.controllers[0].kill9();
    let killed = Instant::now();
    assert_print(&mut watchers, "unknown").await;
    assert!(killed.elapsed() > Duration::from_secs(TTL_S / 3), "a short outage must change nothing");
    // Cluster time has stood still, so the key has the same holder.
    cluster.restart_controller(0);
    assert_name_holders(&cluster, &mut watchers).await;
}
