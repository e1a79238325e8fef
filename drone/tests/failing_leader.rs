//! A drone leaves a leader that fails it, even though every controller keeps naming that leader.

use crate::common::*;
use crate::conversation::terminate;
use holdfast_api::TerminationKind;

/// Starts a leader, its follower, and a drone that knows both. Returns them with the drone's session at the leader.
async fn drone_at_leader(data_dir: &std::path::Path) -> (Fake, Fake, Drone, Conn) {
    let lease = lease(600, 30_000, 40_000);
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
    let (_leader, mut follower, _drone, mut stalled) = drone_at_leader(dir.path()).await;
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
    let (mut leader, mut follower, _drone, mut dropped) = drone_at_leader(dir.path()).await;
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
