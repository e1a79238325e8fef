//! A healthy majority serves while a fault lasts. These tests wait patiently; `make torture` also judges the time.

use holdfast_tests::harness::{LONG, wait_slowly, wait_until};
use holdfast_tests::hosts::{LastingFault, Trial};
use std::time::Duration;
use tokio::time::Instant;

/// Writes must be acknowledged over this long a time, which includes a rest of the clients.
const WRITES_FOR: Duration = Duration::from_secs(6);
/// Most changes of leader that one fault may cost.
const LEADER_CHANGES_MAX: usize = 2;

/// Waits until writes that are sent from now on have been acknowledged for a while.
async fn wait_writes(trial: &Trial) {
    let since = Instant::now();
    wait_until("writes are acknowledged while the fault lasts", LONG, async || {
        match trial.acknowledged_since(since)[..] {
            [first, .., last] if last - first >= WRITES_FOR => Ok(()),
            ref few => Err(few.len()),
        }
    })
    .await;
}

/// Waits until the latest leader is another than that at the beginning of the fault.
async fn wait_other_leader(trial: &Trial) {
    wait_slowly("another member leads", LONG, async || {
        let changes = trial.leader_changes().await;
        if changes.last().is_some_and(|(_, leader)| *leader != trial.members[0]) {
            Ok(())
        } else {
            Err(changes)
        }
    })
    .await;
}

/// The host of the latest leader.
async fn leader(trial: &Trial) -> usize {
    trial.leader_changes().await.last().map_or(trial.members[0], |(_, leader)| *leader)
}

/// Checks that writes and renewals get through, and that so many faults have not cost too many leaders.
async fn assert_serves(trial: &Trial, faults: usize) {
    tokio::join!(wait_writes(trial), trial.wait_renewal());
    let changes = trial.leader_changes().await;
    assert!(changes.len() <= faults * LEADER_CHANGES_MAX, "terms and their leaders: {changes:?}");
    trial.hosts.checker.assert_clean();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_70_ms_from_its_followers_serves_and_hands_over() {
    let trial = Trial::begin(LastingFault::Leader70ms, 3).await;
    tokio::join!(wait_writes(&trial), wait_other_leader(&trial));
    assert_serves(&trial, 1).await;
}

/// Five members, of which one is down. The three that reach each other must elect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reaches_only_one_follower_gives_way() {
    let trial = Trial::begin(LastingFault::MinorityLeader, 5).await;
    assert_serves(&trial, 1).await;
    assert_ne!(leader(&trial).await, trial.members[0]);
}

async fn serves_before_and_after_a_kill(fault: LastingFault) {
    let mut trial = Trial::begin(fault, 3).await;
    assert_serves(&trial, 1).await;
    let killed = leader(&trial).await;
    trial.hosts.members[killed].process.kill9();
    assert_serves(&trial, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_80_ms_apart_serve_and_replace_a_killed_leader() {
    serves_before_and_after_a_kill(LastingFault::All80ms).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_500_ms_apart_serve_and_replace_a_killed_leader() {
    serves_before_and_after_a_kill(LastingFault::All500ms).await;
}

/// The followers are 500 ms from the drone, and keep naming the leader that it cannot reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drone_that_is_cut_off_from_the_leader_keeps_its_backend() {
    assert_serves(&Trial::begin(LastingFault::CutOffDrone, 3).await, 1).await;
}
