//! Another cluster responds at an address that the clients know.

use super::checks::{
    Cause, RENEWED_OFTEN, TTL_S, assert_exits_after_loss, assert_hand_over, assert_name_holders, renewals,
};
use super::locker::{HOLDERS, Locker, Route, Wait, key_of};
use super::{LEASE, beginning_with, occupy, plan, tokens, wait_for_waiters};
use crate::backup::restore;
use crate::cli::json;
use crate::support::metric;
use holdfast_api::http::{CLUSTER_HEADER, InitCluster};
use holdfast_client::Client;
use holdfast_tests::harness::{Cluster, LONG, SHORT, wait_until};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A standby learns its cluster's id from its first probe, which it sends after 0.5 s.
pub(super) const FIRST_PROBE: Duration = Duration::from_secs(2);
/// Twice the time after which a client may give up its cluster.
const LEADERLESS: Duration = Duration::from_secs(4);

/// Forms a cluster of one on the emptied controller at `index`, and returns a client of it.
async fn form_another_cluster(cluster: &mut Cluster, index: usize) -> Client {
    // Only the address for clients is reused, so the former peers cannot reach it.
    let peer = cluster.free_addr().to_string();
    cluster.controllers[index].set_flag("--peer-listen", &peer);
    cluster.restart_controller(index);
    let url = cluster.url(index);
    let client = Client::new(vec![url.clone()]).unwrap();
    let init = InitCluster::new(vec![peer]);
    wait_until("the other cluster is formed", LONG, async || client.init_cluster_at(&url, &init).await).await;
    cluster.wait_controller(index).await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_at_a_removed_members_address_neither_grants_nor_takes_a_key_during_an_election() {
    let mut cluster = plan(3).lease(RENEWED_OFTEN).start().await;
    let leader = cluster.leader().await;
    let removed = (leader + 1) % 3;
    // `Cluster::client` could meet the other cluster first.
    let client = Client::new(vec![cluster.url(leader), cluster.url((leader + 2) % 3)]).unwrap();
    let route = beginning_with(leader, cluster.urls());
    let mut holders = route.hold_renewing("key", Wait::Seconds(0));
    holders.extend(route.hold_renewing("one-url", Wait::Seconds(0)));
    let held = tokens(&mut holders).await;
    let mut standbys = route.hold_renewing("key", Wait::Forever);
    standbys.extend(Route::to(vec![cluster.url(removed)]).hold_renewing("one-url", Wait::Forever));
    wait_for_waiters(&cluster, &cluster.urls(), standbys.len()).await;
    sleep(FIRST_PROBE).await;

    cluster.remove(cluster.id(removed)).await;
    cluster.wipe(removed);
    let other = form_another_cluster(&mut cluster, removed).await;
    // The remaining member cannot win alone, so the election lasts until the restart.
    cluster.controllers[leader].kill9();
    sleep(LEADERLESS).await;
    cluster.restart_controller(leader);
    cluster.wait_controller(leader).await;

    assert_hand_over(&client, &mut holders, &held, &mut standbys).await;
    let keys = other.list_keys_page(&Default::default(), None).await.unwrap().keys;
    assert!(keys.is_empty(), "the other cluster has {keys:?}");
    assert_eq!(metric(&cluster.metrics(removed).await, "holdfast_acquisitions_total{holder=\"program\"}"), 0);
    standbys.iter().for_each(Locker::terminate);
    for standby in &mut standbys {
        standby.exit(SHORT).await;
    }
}

/// Returns holders, and holder watches that have named them.
async fn hold_and_watch(cluster: &Cluster, route: &Route) -> (Vec<Locker>, Vec<Locker>) {
    let mut holders = Vec::from(HOLDERS.map(|kind| route.work(kind, &key_of("key", kind), TTL_S)));
    tokens(&mut holders).await;
    let mut watchers = route.watch_holders("key");
    assert_name_holders(cluster, &mut watchers).await;
    (holders, watchers)
}

/// A renewal that reached the new cluster would be counted, and its lease would be lost as `not_holder`.
async fn assert_leases_stay_behind(cluster: &Cluster, holders: &mut [Locker]) {
    for holder in holders {
        let expected = Cause::Deadline.last_line(holder.kind);
        assert_eq!(holder.line(Instant::now() + SHORT).await, expected, "{holder}");
        assert_exits_after_loss(holder, Cause::Deadline).await;
    }
    for outcome in ["renewed", "not_holder"] {
        assert_eq!(renewals(cluster, outcome).await, 0, "{outcome}");
    }
}

async fn cluster_id(cluster: &Cluster) -> String {
    let request = holdfast_test_support::http::client().get(format!("{}/pub/health", cluster.url(0)));
    request.send().await.unwrap().headers()[CLUSTER_HEADER].to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fresh_cluster_at_all_addresses_fails_waits_and_holder_watches_and_grants_them_nothing() {
    let mut cluster = plan(3).start().await;
    let old_id = cluster_id(&cluster).await;
    let route = Route::to(cluster.urls());
    occupy(&cluster, "awaited").await;
    let mut standbys = route.hold_all("awaited", Wait::Forever);
    wait_for_waiters(&cluster, &cluster.urls(), standbys.len()).await;
    sleep(FIRST_PROBE).await;
    let (mut holders, mut watchers) = hold_and_watch(&cluster, &route).await;

    for index in 0..3 {
        cluster.wipe(index);
    }
    (0..3).for_each(|index| cluster.restart_controller(index));
    cluster.form_again(LEASE).await;
    cluster.wait_controllers().await;

    let new_id = cluster_id(&cluster).await;
    for client in standbys.iter_mut().chain(&mut watchers) {
        let output = client.exit(LONG).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let names_both = stderr.contains(&old_id) && stderr.contains(&new_id);
        assert!(names_both && output.status.code() == Some(1), "{client}: {output:?}");
        // The outage may have lasted longer than the holder's ttl.
        assert!(matches!(&output.stdout[..], b"" | b"unknown\n"), "{client}: {output:?}");
    }
    assert_leases_stay_behind(&cluster, &mut holders).await;
    for index in 0..3 {
        let granted =
            metric(&cluster.metrics(index).await, "holdfast_acquisitions_total{holder=\"program\"}");
        assert_eq!(granted, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_watch_moves_to_a_restore_at_one_of_its_addresses_and_a_lease_does_not() {
    let mut cluster = plan(1).start().await;
    // Nothing listens at the second URL, so only the restore's origin can move a client.
    let silent = format!("http://{}", cluster.free_addr());
    let route = Route::to(vec![cluster.url(0), silent]);
    let (mut holders, mut watchers) = hold_and_watch(&cluster, &route).await;

    let backup = cluster.dir().join("backup");
    json(&["--controller", &cluster.url(0), "snapshot", "save", &backup.display().to_string()]).await;
    restore(&mut cluster, &backup).await;
    cluster.wait_controller(0).await;

    // A restore frees all keys. It may have taken longer than the holder's ttl.
    for watcher in &mut watchers {
        let mut line = watcher.line(Instant::now() + SHORT).await;
        if line == "unknown" {
            line = watcher.line(Instant::now() + SHORT).await;
        }
        assert_eq!(line, "none", "{watcher}");
    }
    assert_leases_stay_behind(&cluster, &mut holders).await;
}
