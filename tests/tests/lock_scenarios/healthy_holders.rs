//! A holder that can reach its cluster keeps its key.

use super::checks::{RENEWED_OFTEN, assert_hand_over, assert_name_holders, assert_print};
use super::locker::{LIBRARIES, Locker, Route, Wait, key_of};
use super::{assert_hold, plan, tokens, wait_for_waiters};
use holdfast_api::{AccessRole, LeaseConfig};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Longer than a connect timeout of 2 s.
const STEP_MS: u64 = 2_100;
/// This leaves a busy holder ten turns of its event loop between a renewal and the soft deadline. A new
/// connection and a renewal take six or seven.
const BUSY_LEASE: &str = "renew=1s,soft=22s,hard=24s,expiry=30s";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_holder_keeps_its_key_when_its_connections_are_closed() {
    // With TLS, a new connection needs more than one turn of an event loop even on this machine.
    let lease: LeaseConfig = BUSY_LEASE.parse().unwrap();
    let mut cluster = plan(1).lease(BUSY_LEASE).tls().start().await;
    let route = Route::to(cluster.urls()).with("HOLDFAST_CA", cluster.certificates.as_ref().unwrap().ca());
    let mut holders = LIBRARIES.map(|kind| {
        let key = key_of("busy", kind);
        route.start(kind, &key, &["busy", &key, &(lease.expiry_ms / 1_000).to_string(), &STEP_MS.to_string()])
    });
    let held = tokens(&mut holders).await;

    cluster.controllers[0].kill9();
    let closed_at = Instant::now();
    cluster.restart_controller(0);
    // By then a holder that cannot connect again has noticed its loss.
    sleep_until(closed_at + Duration::from_millis(lease.soft_terminate_ms + STEP_MS)).await;

    assert_hold(&cluster, &holders, &held).await;
    holders.iter().for_each(Locker::terminate);
    for holder in &mut holders {
        holder.success().await;
        assert_eq!(cluster.key(&holder.key).await, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_standbys_and_holder_watches_continue_with_a_rotated_token() {
    let cluster = plan(1).lease(RENEWED_OFTEN).tokens().start().await;
    let client = cluster.client();
    let file = cluster.dir().join("token");
    let issue = async |name: &str| {
        let secret = cluster.create_token(name, AccessRole::Connect, None).await;
        let draft = file.with_extension("new");
        std::fs::write(&draft, format!("{secret}\n")).unwrap();
        std::fs::rename(&draft, &file).unwrap();
    };
    issue("old").await;
    let route = Route::to(cluster.urls()).with("HOLDFAST_TOKEN_FILE", &file);
    let mut holders = route.hold_renewing("key", Wait::Seconds(0));
    let held = tokens(&mut holders).await;
    let mut standbys = route.hold_renewing("key", Wait::Forever);
    let mut watchers = route.watch_holders("key");
    wait_for_waiters(&cluster, &cluster.urls(), standbys.len()).await;
    assert_name_holders(&cluster, &mut watchers).await;

    issue("new").await;
    client.revoke_access_token("old").await.unwrap();

    assert_hand_over(&client, &mut holders, &held, &mut standbys).await;
    assert_print(&mut watchers, "none").await;
    assert_name_holders(&cluster, &mut watchers).await;
    standbys.iter().for_each(Locker::terminate);
    for standby in &standbys {
        cluster.wait_free(&standby.key).await;
    }
}
