//! The three ways to take a key from a running holder: preventing its renewal, a forced release, and a stop.

use super::checks::{
    Cause, TTL_S, assert_exits_after_loss, assert_released, assert_renews, holder_line, position, renewals,
};
use super::locker::{HOLDERS, Kind, Locker, Route, key_of};
use super::plan;
use crate::cli::said;
use crate::support::{lock_request, metric};
use futures::FutureExt;
use futures::future::join_all;
use holdfast_api::http::KeyInfo;
use holdfast_api::lock::{AcquireLock, HeldLock};
use holdfast_tests::harness::{Cluster, SHORT, wait_until};
use std::process::Output;
use tokio::time::Instant;

/// Starts a holder, and waits until it has renewed its key.
async fn start_holder(cluster: &Cluster, group: &str, kind: Kind) -> (Locker, KeyInfo) {
    let mut holder = Route::to(cluster.urls()).work(kind, &key_of(group, kind), TTL_S);
    let token = holder.token(Instant::now() + SHORT).await;
    assert_renews(&cluster.client(), &holder.key, token).await;
    let key = cluster.key(&holder.key).await.unwrap();
    assert!(key.token == token && key.managed && !key.stopping, "{key:?}");
    (holder, key)
}

/// Checks that the holder's work has ended by now, for this cause.
fn assert_has_ended(holder: &mut Locker, cause: Cause) {
    assert_eq!(holder.printed(), format!("{}\n", cause.last_line(holder.kind)), "{holder}");
}

async fn lock_release(cluster: &Cluster, name: &str, token: u64, flags: &[&str]) -> Output {
    let token = token.to_string();
    let arguments = [&["lock", "release", name, "--token", &token][..], flags].concat();
    Route::to(cluster.urls()).start(Kind::Lock, name, &arguments).exit(SHORT).await
}

async fn prevent_renewal(cluster: &Cluster, kind: Kind) {
    let client = cluster.client();
    let (mut holder, key) = start_holder(cluster, "prevented", kind).await;
    let from = position(&client).await;
    client.prevent_renewal(&key.name, "").await.unwrap();
    assert_released(&client, from, &key).await;
    assert_has_ended(&mut holder, Cause::Deadline);
    assert_exits_after_loss(&mut holder, Cause::Deadline).await;
}

async fn release_by_force(cluster: &Cluster, kind: Kind) {
    let (mut holder, key) = start_holder(cluster, "forced", kind).await;
    let refused = lock_release(cluster, &key.name, key.token, &[]).await;
    assert!(refused.status.code() == Some(1) && said(&refused).contains("holdfast keys stop"), "{refused:?}");
    assert_eq!(cluster.key(&key.name).await.map(|key| key.token), Some(key.token), "{holder}");

    let forced = lock_release(cluster, &key.name, key.token, &["--force"]).await;
    assert!(forced.status.success(), "{forced:?}");
    // `holdfast run` kills its command, since another may already have the key.
    if kind != Kind::Run {
        assert_eq!(holder.line(Instant::now() + SHORT).await, Cause::NotHolder.last_line(kind), "{holder}");
    }
    assert_exits_after_loss(&mut holder, Cause::NotHolder).await;
}

async fn stop(cluster: &Cluster, kind: Kind) {
    let client = cluster.client();
    let (mut holder, key) = start_holder(cluster, "stopped", kind).await;
    let from = position(&client).await;
    let stopped = async {
        let printed = Route::to(cluster.urls()).stop(kind, &key.name).success().await;
        let token = cluster.key(&key.name).await.map(|key| key.token);
        assert_ne!(token, Some(key.token), "the stop of {} has returned too early", key.name);
        printed
    };
    let stopped = stopped.shared();
    let request = AcquireLock { wait_ms: Some(20_000), ..lock_request(&key.name) };
    let succeeded = async { client.acquire_lock(&request).await.unwrap().token }.shared();
    tokio::select! {
        _ = stopped.clone() => {}
        _ = succeeded.clone() => {}
    }
    assert_has_ended(&mut holder, Cause::Stopped);
    let (printed, token) = tokio::join!(stopped, succeeded);
    if kind != Kind::Run {
        assert_eq!(printed.trim_end(), holder_line(&key), "{holder}");
    }
    assert_released(&client, from, &key).await;
    assert_exits_after_loss(&mut holder, Cause::Stopped).await;

    let next = cluster.key(&key.name).await.unwrap();
    assert!(next.token == token && next.allow_renew && !next.stopping && !next.managed, "{next:?}");
    client.renew_lock(&HeldLock { name: next.name, namespace: next.namespace, token }).await.unwrap();
    // A key that was acquired by its token alone needs no `--force`.
    let released = lock_release(cluster, &key.name, token, &[]).await;
    assert!(released.status.success(), "{released:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_loss_has_its_cause_and_only_a_forced_release_frees_a_key_before_the_work_has_ended() {
    let cluster = plan(1).start().await;
    tokio::join!(
        join_all(HOLDERS.map(|kind| prevent_renewal(&cluster, kind))),
        join_all(HOLDERS.map(|kind| release_by_force(&cluster, kind))),
        join_all(HOLDERS.map(|kind| stop(&cluster, kind))),
    );

    // The refused renewal of a stopped lock counts as prevented.
    let per_group = HOLDERS.len() as u64;
    for (outcome, groups) in [("renewed", 3), ("prevented", 2), ("not_holder", 1)] {
        let count = renewals(&cluster, outcome).await;
        assert!(count >= groups * per_group, "only {count} renewals count as {outcome}");
    }
    wait_until("only the locks that were lost at their deadline count as lost", SHORT, async || {
        let lost = metric(&cluster.metrics(0).await, "holdfast_locks_lost_total");
        if lost == per_group { Ok(()) } else { Err(lost) }
    })
    .await;
}
