//! A cluster and its restore meet without peer TLS, and exactly one goes on. `tls.rs` has a case with it.

use crate::backups::{options, save};
use crate::common;
use crate::common::replicas::{Cluster, DEADLINE, propose};
use holdfast_raft_store::Store;
use holdfast_raft_store::restore::restore;
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::log::Command;
use holdfast_types::time::WallTime;
use std::path::Path;
use std::time::{Duration, Instant};

fn superseded_by(store: &Store) -> Option<String> {
    store.local().view.successors().unwrap().superseded_by
}

/// Restores the backup at the address of the old cluster's member 1, and returns it unstarted with its id.
async fn restored_at_first(old: &Cluster, file: &Path) -> (Cluster, String) {
    let mut new = Cluster::plan_members(1, 10_000);
    new.addrs.insert(1, old.addrs[&1]);
    new.dialled.insert(1, old.dialled[&1]);
    let id = restore(&options(file, &new)).await.unwrap().cluster_id;
    (new, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_beside_a_cluster_that_kept_serving_stops_until_that_one_is_gone() {
    let mut old = Cluster::plan_members(3, 10_000);
    old.form().await;
    propose(old.store(1), Command::Tick).await;
    old.store(1).linearizable(DEADLINE).await.unwrap();
    let file = old.dir.path().join("backup");
    let old_id = save(old.store(1), &file).await.cluster_id;
    old.stop(1).await;
    let (mut new, _) = restored_at_first(&old, &file).await;
    new.open(1).await;
    let resume = Command::Successor(SuccessorCommand::Resume);
    for _ in 0..2 {
        common::eventually(|| superseded_by(new.store(1)), |by| by.as_ref() == Some(&old_id)).await;
        propose(new.store(1), resume.clone()).await;
    }
    assert_eq!(superseded_by(old.store(2)), None);

    old.stop_all().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    propose(new.store(1), resume).await;
    // A member without a quorum stops nothing.
    old.open(2).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(superseded_by(new.store(1)), None);
    assert!(!new.store(1).other_clusters().is_empty());
    old.stop_all().await;
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_stop_for_a_restore_of_their_outage_that_starts_only_after_their_return() {
    let mut old = Cluster::plan_members(3, 10_000);
    old.form().await;
    // With a clock that is a minute behind, the outage below counts as that long.
    propose(old.store(1), Command::WallClock { wall_ms: WallTime::now().wall_ms() - 60_000 }).await;
    propose(old.store(1), Command::Tick).await;
    old.store(1).linearizable(DEADLINE).await.unwrap();
    let file = old.dir.path().join("backup");
    save(old.store(1), &file).await;
    old.stop_all().await;
    let (mut new, new_id) = restored_at_first(&old, &file).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    for id in [2, 3] {
        old.open(id).await;
    }
    propose(old.store(2), Command::Tick).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    new.open(1).await;
    common::eventually(|| superseded_by(old.store(2)), |by| by.as_ref() == Some(&new_id)).await;
    // Long enough for an order to yield.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(superseded_by(new.store(1)), None);
    old.stop_all().await;
    new.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_leader_keeps_writing() {
    let mut cluster = Cluster::plan_members(3, 10_000);
    cluster.form().await;
    let store = cluster.store(cluster.leader().await);
    let before = store.status().applied;
    // The ticks that lead to a checksum come only after ten seconds.
    let began = Instant::now();
    common::eventually(|| store.status().applied, |applied| *applied >= before + 3).await;
    assert!(began.elapsed() < Duration::from_secs(9));
    cluster.stop_all().await;
}
