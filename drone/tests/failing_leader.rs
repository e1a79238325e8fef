//! A drone leaves a leader that fails it, even though every controller keeps naming that leader.

use crate::common::*;
use holdfast_api::{LeaseConfig, TerminationKind};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Starts a leader, its follower, and a drone that knows both. Returns them with the drone's session at the leader.
async fn drone_at_leader(data_dir: &std::path::Path, lease: LeaseConfig) -> (Fake, Fake, Drone, Conn) {
    let (mut leader, follower) = (Fake::start(lease).await, Fake::start(lease).await);
    follower.set(|setting| {
        setting.leader = Some(leader.url.clone());
        setting.refuse_with = Some(holdfast_api::drone::CLOSE_GO_ELSEWHERE);
    });
    let drone = Drone::start(&format!("{},{}", leader.url, follower.url), data_dir);
    let conn = leader.conn().await;
    follower.set(|setting| setting.refuse_with = None);
    (leader, follower, drone, conn)
}

#[tokio::test]
async fn a_leader_that_answers_pings_but_no_renewal_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let (_leader, mut follower, _drone, mut stalled) =
        drone_at_leader(dir.path(), lease(600, 30_000, 40_000)).await;
    stalled.renew = false;
    stalled.waiting("ba-stalled", "exec sleep 300").await;
    let unanswered = stalled.renewal().await;
    let mut conn = follower.conn().await;
    assert_eq!(conn.renewal().await.keys, unanswered.keys);
    conn.act("end", "ba-stalled", terminate(TerminationKind::Hard));
    vanished("ba-stalled").await;
}

/// The leader accepts every session and drops it, while it and its follower say that it leads.
#[tokio::test]
async fn a_leader_that_drops_every_session_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let (mut leader, mut follower, _drone, mut dropped) =
        drone_at_leader(dir.path(), lease(600, 30_000, 40_000)).await;
    let dropping = async {
        loop {
            dropped.drop_it();
            dropped = leader.conn().await;
        }
    };
    tokio::select! {
        conn = follower.conn() => assert_eq!(conn.handshake.name, "dr-test"),
        () = dropping => {}
    }
}

#[tokio::test]
async fn a_late_response_counts_while_the_next_session_is_being_opened() {
    let dir = tempfile::tempdir().unwrap();
    let (_leader, follower, _drone, mut slow) = drone_at_leader(dir.path(), LeaseConfig::of_ttl(6_000)).await;
    follower.set(|setting| setting.handshake_takes = TIMEOUT);
    slow.waiting("ba-slow", "exec sleep 300").await;
    slow.renew = false;
    let (began, mut granted_from) = (Instant::now(), i64::MIN);
    while began.elapsed() < Duration::from_secs(6) {
        let request = slow.renewal().await;
        // Repetitions of a request that was granted have queued up meanwhile.
        if request.local_time < granted_from.saturating_add(1_000) {
            continue;
        }
        granted_from = request.local_time;
        sleep(Duration::from_millis(1_200)).await;
        slow.grant(&request);
    }
    assert!(alive("ba-slow") > 0);
    slow.act("end", "ba-slow", terminate(TerminationKind::Hard));
    vanished("ba-slow").await;
}

/// With the socket's own timeouts the backend would end.
#[tokio::test]
async fn a_short_lease_does_not_wait_for_a_silent_handshake() {
    let dir = tempfile::tempdir().unwrap();
    let (mut leader, follower, _drone, mut conn) =
        drone_at_leader(dir.path(), LeaseConfig::of_ttl(6_000)).await;
    follower.set(|setting| setting.handshake_takes = TIMEOUT);
    conn.waiting("ba-silent", "exec sleep 300").await;
    conn.renew = false;
    conn.renewal().await;
    conn.drop_it();
    let mut conn = leader.conn().await;
    let _ = timeout(Duration::from_secs(4), conn.until("nothing", |_| None::<()>)).await;
    assert!(alive("ba-silent") > 0);
    conn.act("end", "ba-silent", terminate(TerminationKind::Hard));
    vanished("ba-silent").await;
}

#[tokio::test]
async fn a_short_lease_does_not_keep_the_drone_from_a_distant_controller() {
    let dir = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(lease(28_000, 30_000, 40_000)).await;
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    conn.waiting("ba-distant", "exec sleep 300").await;
    fake.set(|setting| setting.handshake_takes = Duration::from_millis(2_300));
    conn.drop_it();
    let conn = fake.conn().await;
    conn.act("end", "ba-distant", terminate(TerminationKind::Hard));
    vanished("ba-distant").await;
}
