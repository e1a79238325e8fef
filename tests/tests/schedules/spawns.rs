//! Spawns that are lost, late, or meant for a process that is gone.

use super::support::{SOON, assert_nothing_due, connect, drone, exited, hold, request, start_backend};
use holdfast_api::drone::RenewRefusal;
use holdfast_api::{ApiErrorKind, BackendState, BackendStatus, TerminationReason};
use holdfast_tests::harness::{Cluster, EventKind, LONG, wait_until};
use holdfast_tests::sim_drone::{Identity, LocalClock};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// Plane's drones get an unacknowledged spawn once more, unchanged; from then on their word frees nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plane_drones_end_report_after_a_second_spawn_frees_nothing() {
    let cluster = Cluster::builder()
        .controllers(1)
        .drones(0)
        .lease("renew=1s,soft=7s,hard=7500ms,expiry=9s")
        .start()
        .await;
    let identity = Identity::of_plane(&cluster.name, "dr-plane");
    let clock = LocalClock::reading(77_000);
    let mut plane = drone(&cluster, &identity, &clock).await;
    let answer = connect(&cluster, "k").await;
    let first = plane.next_spawn(SOON).await.unwrap();
    let held = cluster.key("k").await.expect("held");
    drop(plane);
    let mut plane = drone(&cluster, &identity, &clock).await;
    let second = plane.next_spawn(SOON).await.unwrap();
    assert_eq!((&second.action_id, &second.key), (&first.action_id, &first.key), "unchanged");
    plane.report_and_wait(&answer.backend_id, None, exited(), SOON).await.unwrap();
    let still = cluster.key("k").await.expect("still held");
    assert_eq!((still.token, still.expires_at), (held.token, held.expires_at));
    let renewed = plane.renew_one(&answer.backend_id, None, clock.now_ms(), SOON).await.unwrap();
    assert_eq!(renewed.deadlines, None, "it is not renewed");
    let again = connect(&cluster, "k").await;
    let after = cluster.key("k").await.expect("held by the next one");
    assert!(again.spawned && after.acquired_at >= held.expires_at, "{after:?} after {held:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spawn_is_delivered_until_it_is_acknowledged_and_holds_up_no_other() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let identity = Identity::new(&cluster.name, "dr-sim", "one");
    let clock = LocalClock::reading(5_000_000);
    let sim = drone(&cluster, &identity, &clock).await;
    let lost = connect(&cluster, "lost").await;
    let newer = connect(&cluster, "newer").await;
    // Sent to a session that took nothing of it.
    drop(sim);
    let mut sim = drone(&cluster, &identity, &clock).await;
    let first = sim.next_spawn(SOON).await.unwrap();
    assert_eq!(first.backend_id, lost.backend_id);
    let second = sim.next_spawn(SOON).await.unwrap();
    assert_eq!(second.backend_id, newer.backend_id);
    start_backend(&mut sim, &second).await;
    let again = sim.next_spawn(SOON).await.unwrap();
    assert_eq!((&again.backend_id, &again.action_id), (&lost.backend_id, &first.action_id));
    let later_ms = again.key.deadlines.hard_terminate_at - first.key.deadlines.hard_terminate_at;
    assert!(later_ms.abs() < 1_000, "the deadlines do not move with the delivery: {later_ms} ms");
    start_backend(&mut sim, &again).await;
    drop(sim);
    let mut sim = drone(&cluster, &identity, &clock).await;
    assert_nothing_due(&cluster, &mut sim, "next").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spawn_that_arrives_after_its_deadline_frees_its_key() {
    // Well below the three seconds after which a drone gives up a silent session, and what has come with it unread.
    const SOFT: Duration = Duration::from_secs(2);
    const EXPIRY: Duration = Duration::from_secs(20);
    let cluster =
        Cluster::builder().controllers(1).lease("renew=600ms,soft=2s,hard=3s,expiry=20s").start().await;
    let backend = cluster.backend();
    let mut short_wait = backend.request("late");
    short_wait.wait_ms = Some(1);
    let url = cluster.url(cluster.leader().await);
    // Stopped right after a heartbeat, if we are lucky: otherwise there is no drone to choose, and we try again.
    let stop = async || {
        cluster.wait_drone(0).await;
        cluster.drones[0].signal(Signal::SIGSTOP);
        let stopped = Instant::now();
        let answer = cluster.http.connect(&url, &short_wait).await;
        if answer.status.is_success() {
            return Ok((stopped, answer.ok::<holdfast_api::http::ConnectResponse>()));
        }
        cluster.drones[0].signal(Signal::SIGCONT);
        answer.refused(ApiErrorKind::NoDroneAvailable);
        Err(answer)
    };
    let (stopped, answer) = wait_until("a spawn is on its way to a stopped drone", LONG, stop).await;
    assert!(answer.spawned, "{answer:?}");
    // Deadlines count from a heartbeat, which the drone sent before it was stopped.
    tokio::time::sleep((SOFT + Duration::from_millis(50)).saturating_sub(stopped.elapsed())).await;
    cluster.drones[0].signal(Signal::SIGCONT);

    let ended = cluster.wait_status(&answer.backend_id, BackendStatus::Terminated).await;
    assert_eq!(ended.termination_reason, Some(TerminationReason::KeyExpired), "{ended:?}");
    assert_eq!(cluster.key("late").await, None, "the refusal revokes the key");
    assert!(stopped.elapsed() < EXPIRY, "it may have been the expiry that freed it");
    cluster.wait_drone(0).await;
    let next = cluster.connect_ready("late").await;
    assert!(next.spawned && next.fencing_token > answer.fencing_token, "{next:?} after {answer:?}");
    let starts = cluster.journal.of_key("late");
    assert!(starts.iter().all(|event| event.backend == next.backend_id), "the late one ran: {starts:#?}");
    assert_eq!(cluster.journal.kinds("late"), [EventKind::Start]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plane_drone_without_incarnation_and_tokens_is_served() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let identity = Identity::of_plane(&cluster.name, "dr-plane");
    let clock = LocalClock::reading(77_000);
    let mut plane = drone(&cluster, &identity, &clock).await;
    let answer = connect(&cluster, "k").await;
    let spawn = plane.next_spawn(SOON).await.unwrap();
    plane.ack(&spawn.action_id).await.unwrap();
    for state in [BackendState::Loading, BackendState::Starting] {
        plane.report_and_wait(&spawn.backend_id, None, state, SOON).await.unwrap();
    }
    let before = cluster.key("k").await.unwrap();

    let asked_at = clock.now_ms();
    let renewed = plane.renew_one(&spawn.backend_id, None, asked_at, SOON).await.unwrap();
    let deadlines = renewed.deadlines.expect("renewed");
    assert_eq!(
        (deadlines.renew_at, deadlines.soft_terminate_at, deadlines.hard_terminate_at),
        (asked_at + 30_000, asked_at + 40_000, asked_at + 50_000),
        "counted from the request's own time"
    );
    let after = cluster.key("k").await.unwrap();
    assert!(after.expires_at > before.expires_at, "{after:?} after {before:?}");
    assert_eq!(after.token, answer.fencing_token, "renewal keeps the token");

    // Without an incarnation each session counts as a new process; its backends are its own all the same.
    drop(plane);
    let mut plane = drone(&cluster, &identity, &clock).await;
    let renewed = plane.renew_one(&spawn.backend_id, None, clock.now_ms(), SOON).await.unwrap();
    assert!(renewed.deadlines.is_some(), "{renewed:?}");
    let unknown = plane.renew_one("ba-unknown", None, clock.now_ms(), SOON).await.unwrap();
    assert_eq!(unknown.deadlines, None);
    // It knows no `refused`, so it gets an order to end the backend.
    let end = plane.next_action(SOON).await.unwrap();
    assert_eq!(end.backend_id, "ba-unknown");

    plane.report_and_wait(&spawn.backend_id, None, exited(), SOON).await.unwrap();
    assert_eq!(cluster.key("k").await, None);
    let renewed = plane.renew_one(&spawn.backend_id, None, clock.now_ms(), SOON).await.unwrap();
    assert_eq!(renewed.deadlines, None, "no resurrection");
    assert_eq!(cluster.key("k").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_needs_the_right_drone_backend_and_token() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let clock = LocalClock::reading(0);
    let mut holder = drone(&cluster, &Identity::new(&cluster.name, "dr-a", "a"), &clock).await;
    let (answer, key) = hold(&cluster, &mut holder, "k").await;
    let held = cluster.key("k").await.unwrap();
    holder.stop_heartbeats();
    let mut other = drone(&cluster, &Identity::new(&cluster.name, "dr-b", "b"), &clock).await;

    let right = [(answer.backend_id.clone(), key.token)];
    let wrong_token = [(answer.backend_id.clone(), key.token + 1)];
    for (drone, keys) in [(&mut other, &right), (&mut holder, &wrong_token)] {
        let answer = drone.renew_many(keys, clock.now_ms(), SOON).await.unwrap();
        assert_eq!(answer.keys.len(), 1);
        assert_eq!(answer.keys[0].refused, Some(RenewRefusal::NotHolder), "{answer:?}");
    }
    assert_eq!(cluster.key("k").await.unwrap().expires_at, held.expires_at, "nothing changed");
    // A report of another drone's backend frees nothing.
    other.report_and_wait(&answer.backend_id, None, exited(), SOON).await.unwrap();
    holder.report_and_wait(&answer.backend_id, Some(key.token + 1), exited(), SOON).await.unwrap();
    assert_eq!(cluster.key("k").await.unwrap().token, key.token);
    let granted = holder.renew_many(&right, clock.now_ms(), SOON).await.unwrap();
    assert!(granted.keys[0].deadlines.is_some(), "{granted:?}");
    assert!(cluster.key("k").await.unwrap().expires_at > held.expires_at);
    // A connect finds it as ever.
    let found = cluster.client().connect_key(&request(&cluster, "k")).await.unwrap();
    assert_eq!((found.spawned, found.fencing_token), (false, key.token));
}
