//! A healthy majority serves while a fault lasts. These tests have long timeouts; `make torture` also
//! judges the time.

use holdfast_tests::harness::{LONG, wait_slowly, wait_until};
use holdfast_tests::hosts::{Hosts, LastingFault, Line, Lines, Trial, padded_spawn_config};
use reqwest::Method;
use serde_json::json;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_500_ms_apart_serve_and_replace_a_killed_leader() {
    let mut trial = Trial::begin(LastingFault::All500ms, 3).await;
    assert_serves(&trial, 1).await;
    let killed = leader(&trial).await;
    trial.hosts.members[killed].process.kill9();
    assert_serves(&trial, 2).await;
}

/// The followers are 500 ms from the drone, and keep naming the leader that it cannot reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drone_that_is_cut_off_from_the_leader_keeps_its_backend() {
    assert_serves(&Trial::begin(LastingFault::CutOffDrone, 3).await, 1).await;
}

/// What `cluster status` says of a narrow link.
const NARROW: &str = "large messages do not get through";

/// Pulses, heartbeats and the leader's own entries pass. Only what is forwarded does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_receives_no_large_packets_gives_way_and_rejoins_when_it_does() {
    let trial = Trial::begin(LastingFault::ToLeaderJumbo, 3).await;
    let (bad, good) = (&trial.hosts.members[trial.members[0]], &trial.hosts.members[trial.members[1]]);
    assert_serves(&trial, 1).await;
    assert_ne!(leader(&trial).await, trial.members[0]);
    good.wait_status(NARROW).await;
    assert_eq!(bad.local_view().await.unwrap().leader, None, "it would keep its drones");
    trial.hosts.net.heal();
    bad.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_little_bandwidth_gives_way() {
    let trial = Trial::begin(LastingFault::Leader256kbitFair, 3).await;
    assert_serves(&trial, 1).await;
    assert_ne!(leader(&trial).await, trial.members[0]);
    trial.hosts.members[trial.members[1]].wait_status(NARROW).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak"]
async fn a_leader_with_one_narrow_link_hands_over_to_the_member_between() {
    let trial = Trial::begin(LastingFault::OneLinkMtu, 3).await;
    wait_other_leader(&trial).await;
    assert_serves(&trial, 1).await;
    assert_eq!(leader(&trial).await, trial.members[2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak"]
async fn members_whose_links_are_all_narrow_still_serve_small_writes() {
    let trial = Trial::begin(LastingFault::All80ms, 3).await;
    let line = Line { packet_bytes_max: Some(1_400), ..Line::default() };
    trial.hosts.net.set_lines((0..3).flat_map(|from| (0..3).map(move |to| ((from, to), line))).collect());
    trial.hosts.members[0].wait_status(NARROW).await;
    assert_serves(&trial, 1).await;
}

/// One line with so many Mbit/s.
fn slow_line(from: usize, to: usize, mbit: u32) -> Lines {
    [((from, to), Line { bits_per_s: Some(mbit * 1_000_000), ..Line::default() })].into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_spawn_holds_up_nothing_in_the_lane_of_renewals() {
    let hosts = Hosts::calm(3, 0, 1).await;
    let leader = hosts.leader_of(&[0, 1, 2]).await;
    let follower = &hosts.members[(leader + 1) % 3];
    // With the long election timeout of these hosts, that is not narrow.
    hosts.net.set_lines(slow_line(follower.at, leader, 1));
    // It is on its way for two seconds.
    let mut large = json!({"key": {"name": "large"}, "spawn_config": padded_spawn_config(250 << 10)});
    // The key must stay held once it is acquired.
    large["spawn_config"]["executable"]["command"] = json!(["sleep", "600"]);
    let small = async {
        wait_until("the spawn is being forwarded", LONG, async || {
            let metrics = follower.get("/metrics").await?.text;
            let bytes =
                metrics.lines().find_map(|line| line.strip_prefix("holdfast_proposals_in_flight_bytes "));
            let bytes = bytes.and_then(|bytes| bytes.parse::<f64>().ok());
            if bytes.is_some_and(|bytes| bytes > 250_000.0) { Ok(()) } else { Err(format!("{bytes:?}")) }
        })
        .await;
        let answer =
            follower.post("/ctrl/key/allow-renewal", json!({"name": "none", "namespace": ""})).await.unwrap();
        assert!(!answer.status.is_server_error(), "{answer:?}");
        assert!(hosts.key(leader, "large").await.is_none(), "the small write has waited for the spawn");
    };
    let (spawned, ()) = tokio::join!(follower.post("/ctrl/connect", large), small);
    assert!(spawned.as_ref().is_ok_and(|answer| answer.status.is_success()), "{spawned:?}");
}

/// The first append holds 4 MiB, which take far longer than a response may.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak"]
async fn a_follower_catches_up_over_a_slow_line() {
    let hosts = Hosts::formed(3, 0).await;
    let at = hosts.leader_of(&[0, 1, 2]).await;
    let (leader, follower) = (&hosts.members[at], &hosts.members[(at + 1) % 3]);
    hosts.net.cut_off(follower.at);
    let url = format!("{}/ctrl/templates/large", leader.url());
    for _ in 0..500 {
        let answer =
            leader.client().send(Method::PUT, &url, Some(padded_spawn_config(12 << 10))).await.unwrap();
        assert!(answer.status.is_success(), "{answer:?}");
    }
    hosts.net.set_lines(slow_line(leader.at, follower.at, 4));
    follower.wait_ready().await;
}
