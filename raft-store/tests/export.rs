//! Exports of stopped replicas.

use crate::common::replicas::{Cluster, DEADLINE, LONG_LEASE, drone, end, hold, register};
use holdfast_raft_store::backup_file::{Reader, Row};
use holdfast_raft_store::{export_state, inspect};
use holdfast_state::backends::DroneReads;
use holdfast_state::log::Proposal;
use holdfast_tables::Table;
use std::path::Path;
use std::time::Duration;

fn exported_rows(data_dir: &Path) -> Vec<Row> {
    let mut bytes = Vec::new();
    assert_eq!(export_state(data_dir, &mut bytes).unwrap(), None);
    holdfast_raft_store::backup_file::inspect(bytes.as_slice()).unwrap();
    let mut reader = Reader::open(bytes.as_slice()).unwrap();
    std::iter::from_fn(|| reader.next_rows().unwrap()).flatten().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_what_the_state_had_not_written_yet() {
    let mut cluster = Cluster::plan_members(1, 10_000);
    cluster.lease = LONG_LEASE.parse().unwrap();
    cluster.form().await;
    let drone_id = drone(cluster.store(1), "s1").await;
    hold(cluster.store(1), drone_id, "early", 5, 10).await;
    cluster.stop_all().await;
    let state = cluster.data_dir(1).join("state");
    let earlier = cluster.dir.path().join("earlier");
    assert!(std::process::Command::new("cp").arg("-a").args([&state, &earlier]).status().unwrap().success());

    cluster.open(1).await;
    cluster.store(1).linearizable(DEADLINE).await.unwrap();
    hold(cluster.store(1), drone_id, "late", 5, 10).await;
    end(cluster.store(1), drone_id, vec!["ba-early0".to_owned()]).await;
    cluster.stop_all().await;
    let whole = exported_rows(&cluster.data_dir(1));
    std::fs::remove_dir_all(&state).unwrap();
    std::fs::rename(&earlier, &state).unwrap();
    assert_eq!(exported_rows(&cluster.data_dir(1)), whole);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uncommitted_entry_reaches_the_export_and_not_the_state() {
    let mut cluster = Cluster::plan(10_000);
    // The leader must still take a proposal after its followers have stopped.
    cluster.election_timeout_ms = 3_000;
    cluster.form().await;
    let leader = cluster.leader().await;
    cluster.store(leader).linearizable(DEADLINE).await.unwrap();
    for follower in (1..=3).filter(|id| *id != leader) {
        cluster.stop(follower).await;
    }
    let proposal = Proposal { command: register("s1"), idempotency: None };
    cluster.store(leader).propose(proposal, Duration::from_millis(500)).await.unwrap_err();
    cluster.stop_all().await;

    let data_dir = cluster.data_dir(leader);
    let before = inspect::open(&data_dir).unwrap().ends().unwrap();
    assert!(exported_rows(&data_dir).iter().any(|row| row.table == Table::Drones), "{before:?}");
    let after = inspect::open(&data_dir).unwrap();
    assert_eq!(after.ends().unwrap(), before);
    assert!(after.view().drone_by_name("c", "dr-a").unwrap().is_none());
}
