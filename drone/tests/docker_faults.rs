//! Drone, guard and engine of containers fail, one by one and together. Whether a backend lives is asked of the machine.

use crate::common::*;
use crate::docker_support::proxy::Mode;
use crate::docker_support::*;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::{BackendState, BackendStatus, TerminationKind, TerminationReason};
use holdfast_guard::{boot_ms, processes};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::time::Duration;

#[tokio::test]
async fn a_container_whose_drone_is_killed_lives_on_and_ends_at_its_deadlines() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, mut drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-orphan-container";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    let guards = drone.guards();
    for process in guards.iter().chain(&watchdogs(&guards)) {
        let [rss, pss, own] = ["Rss:", "Pss:", "Private_Dirty:"].map(|what| memory_kib(*process, what));
        eprintln!(
            "a container's guard or its watchdog: {rss} KiB, {pss} KiB with shares, {own} KiB of its own"
        );
        assert!(own < 2 * 1024, "{own} KiB of its own");
        // A watchdog locks the whole program in memory, and shares those pages with the drone and all others.
        assert!(rss < 10 * 1024 || !guards.contains(process), "{rss} KiB");
    }
    conn.renewal().await;
    conn.renewal().await;
    let killed_at = boot_ms();
    drone.process.kill().unwrap();
    drone.ended().await;
    // Nothing is granted from now on. It was granted within the last renewal interval.
    let lease = container_lease();
    let (soft_ms, hard_ms) = (lease.soft_terminate_ms as i64, lease.hard_terminate_ms as i64);
    while boot_ms() < killed_at + soft_ms - 2_000 {
        assert!(alive(backend) > 0, "it lives on without its drone");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    vanished(backend).await;
    let ended_ms = boot_ms() - killed_at;
    assert!(ended_ms > soft_ms - 2_000 && ended_ms < hard_ms + LATE_MS, "{ended_ms} ms");
}

fn memory_kib(process: Pid, what: &str) -> u64 {
    let rollup = std::fs::read_to_string(format!("/proc/{process}/smaps_rollup")).unwrap();
    let line = rollup.lines().find_map(|line| line.strip_prefix(what)).unwrap();
    line.split_ascii_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_container_whose_guard_is_killed_is_ended_by_the_drone() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-unguarded";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    for guard in drone.guards() {
        kill(guard, Signal::SIGKILL).unwrap();
    }
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    let reason = Some(TerminationReason::InternalError);
    assert!(matches!(ended, BackendState::Terminated { reason: r, .. } if r == reason), "{ended:?}");
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn a_stopped_guard_does_not_hold_up_an_end() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-guard-stopped";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    for guard in drone.guards() {
        kill(guard, Signal::SIGSTOP).unwrap();
    }
    conn.act("end", backend, terminate(TerminationKind::Hard));
    conn.expect(backend, BackendStatus::HardTerminating).await;
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(alive(backend), 0);
    until("nothing of its guard is left", || drone.guards().is_empty()).await;
}

/// The processes that guards have forked.
fn watchdogs(guards: &[Pid]) -> Vec<Pid> {
    let is_watchdog =
        |process: &processes::Process| guards.iter().any(|guard| guard.as_raw() == process.parent);
    let watchdogs: Vec<Pid> =
        processes::all().unwrap().iter().filter(|p| is_watchdog(p)).map(|p| Pid::from_raw(p.pid)).collect();
    assert_eq!(watchdogs.len(), guards.len(), "each has one");
    watchdogs
}

#[tokio::test]
async fn a_container_whose_drone_and_guard_are_killed_dies_with_them() {
    let Some(ground) = Ground::new() else { return };
    // No deadline is near.
    let (_fake, mut drone, mut conn) = ground.connected(long_lease()).await;
    let backend = "ba-of-both";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    let guards = drone.guards();
    drone.process.kill().unwrap();
    drone.ended().await;
    assert!(alive(backend) > 0);
    for guard in guards {
        kill(guard, Signal::SIGKILL).unwrap();
    }
    vanished(backend).await;
}

#[tokio::test]
async fn a_container_without_drone_and_with_a_stopped_guard_ends_in_time() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, mut drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-watchdog";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    // The latest deadline has to reach the guard before that is stopped.
    conn.stop_renewing();
    conn.renewal().await;
    let guards = drone.guards();
    let killed_at = boot_ms();
    drone.process.kill().unwrap();
    drone.ended().await;
    // Only now: the kernel continues a stopped process group when it loses its parent.
    for guard in &guards {
        kill(*guard, Signal::SIGSTOP).unwrap();
    }
    assert!(alive(backend) > 0);
    vanished(backend).await;
    let ended_ms = boot_ms() - killed_at;
    assert!(ended_ms < container_lease().hard_terminate_ms as i64 + LATE_MS, "{ended_ms} ms");
    for guard in guards {
        kill(guard, Signal::SIGKILL).unwrap();
    }
}

#[tokio::test]
async fn a_container_without_guard_and_watchdog_is_ended_by_the_next_drone() {
    let Some(ground) = Ground::new() else { return };
    let (mut fake, mut drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-forgotten";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    // In an order in which none can act for the next.
    let guards = drone.guards();
    drone.process.kill().unwrap();
    drone.ended().await;
    for guard in &guards {
        kill(*guard, Signal::SIGSTOP).unwrap();
    }
    for process in watchdogs(&guards).iter().chain(&guards) {
        kill(*process, Signal::SIGKILL).unwrap();
    }
    assert!(alive(backend) > 0, "nothing is left to end it");
    let _drone = ground.drone(&fake);
    let mut conn = fake.conn().await;
    terminated(&mut conn, backend).await;
    assert_eq!(alive(backend), 0);
    assert!(!ground.exists(backend));
}

#[tokio::test]
async fn a_container_of_an_earlier_drone_with_a_living_guard_is_left_to_it() {
    let Some(ground) = Ground::new() else { return };
    let (mut fake, mut drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-guarded";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    conn.renewal().await;
    drone.process.kill().unwrap();
    drone.ended().await;
    let _drone = ground.drone(&fake);
    fake.conn().await;
    assert!(alive(backend) > 0, "its guard holds its deadline");
    vanished(backend).await;
}

#[tokio::test]
async fn an_engine_that_hangs_holds_up_neither_an_end_nor_a_deadline() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    for backend in ["ba-soft", "ba-hard", "ba-deadline-container"] {
        let on_term = if backend == "ba-soft" { "3" } else { "ignore" };
        ready(&mut conn, backend, ground.executable(json!({"ON_TERM": on_term}), json!({}))).await;
    }
    proxy.set(Mode::Hang);
    conn.act("soft", "ba-soft", terminate(TerminationKind::Soft));
    conn.expect("ba-soft", BackendStatus::Terminating).await;
    conn.expect("ba-soft", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-soft"), 0);
    conn.act("hard", "ba-hard", terminate(TerminationKind::Hard));
    conn.expect("ba-hard", BackendStatus::HardTerminating).await;
    conn.expect("ba-hard", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-hard"), 0);
    let at = conn.renewal().await.local_time;
    conn.stop_renewing();
    conn.expect("ba-deadline-container", BackendStatus::Terminating).await;
    conn.expect("ba-deadline-container", BackendStatus::HardTerminating).await;
    conn.expect("ba-deadline-container", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-deadline-container"), 0);
    let late_ms = conn.heartbeat().await - (at + container_lease().hard_terminate_ms as i64);
    // The heartbeat comes up to its interval later.
    assert!(late_ms < LATE_MS + 1_000, "{late_ms} ms");
}

#[tokio::test]
async fn a_container_runs_on_while_its_engine_is_away() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    let backend = "ba-on";
    let address = ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "3"}), json!({}))).await;
    proxy.set(Mode::Cut);
    let first = conn.renewal().await.local_time;
    while conn.renewal().await.local_time < first + container_lease().hard_terminate_ms as i64 {}
    assert!(page(address).await.contains(backend));
    // A spawn that comes now fails at once.
    spawn(&mut conn, "ba-new-container", ground.executable(json!({}), json!({})), key("other", "")).await;
    conn.expect("ba-new-container", BackendStatus::Loading).await;
    conn.expect("ba-new-container", BackendStatus::Terminated).await;
    proxy.set(Mode::Open);
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    assert!(matches!(ended, BackendState::Terminated { exit_code: Some(3), .. }), "{ended:?}");
}

/// What runs is adopted without the engine; only what is to be started waits for it.
#[tokio::test]
async fn a_drone_that_restarts_while_its_engine_is_away_keeps_its_containers() {
    let Some(ground) = Ground::new() else { return };
    let (mut fake, proxy, mut drone, mut conn) = ground.connected_through_proxy().await;
    let backend = "ba-kept";
    let address = ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    conn.renewal().await;
    proxy.set(Mode::Cut);
    drone.process.kill().unwrap();
    drone.ended().await;
    let _drone = ground.drone_at(&fake, &proxy.path);
    let mut conn = fake.conn().await;
    let first = conn.renewal().await.local_time;
    while conn.renewal().await.local_time < first + container_lease().hard_terminate_ms as i64 {}
    assert!(page(address).await.contains(backend));
    spawn(&mut conn, "ba-waits", ground.executable(json!({}), json!({})), key("other", "")).await;
    proxy.set(Mode::Open);
    let started = |message| match message {
        MessageFromDrone::BackendEvent(event) if event.backend_id == "ba-waits" => {
            (event.state.status() == BackendStatus::Ready).then_some(())
        }
        _ => None,
    };
    conn.until("the new container answers", started).await;
    assert!(alive(backend) > 0);
}

#[tokio::test]
async fn a_start_whose_answer_is_late_is_undone() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    proxy.set(Mode::HoldStartAnswers);
    conn.renew_unread();
    let backend = "ba-late-answer";
    let executable = ground.executable(json!({"ON_TERM": "ignore"}), json!({"mount": "marks"}));
    spawn(&mut conn, backend, executable, key("room", "")).await;
    until_within(START_TIMEOUT, "the container begins", || ground.has_begun(backend)).await;
    assert!(alive(backend) > 0);
    conn.stop_renewing();
    let ended = terminated(&mut conn, backend).await;
    let reason = Some(TerminationReason::KeyExpired);
    assert!(matches!(ended, BackendState::Terminated { reason: r, .. } if r == reason), "{ended:?}");
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn a_start_that_the_engine_does_late_does_nothing() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    proxy.set(Mode::HoldStarts);
    conn.renew_unread();
    let backend = "ba-late-start";
    let executable = ground.executable(json!({}), json!({"mount": "marks"}));
    spawn(&mut conn, backend, executable, key("room", "")).await;
    within(START_TIMEOUT, "a guard asks for a start", proxy.start_asked()).await;
    conn.stop_renewing();
    // From here on the engine does nothing else either, such as to remove the container.
    proxy.set(Mode::Hang);
    terminated(&mut conn, backend).await;
    assert!(ground.exists(backend));
    assert!(
        !ground.docker_can(&["start", &ground.container(backend)]),
        "no one can start it, past the proxy too"
    );
    // Another backend has the key by now. Then the engine continues.
    proxy.set(Mode::Open);
    until_within(START_TIMEOUT, "the engine is done with it", || !ground.exists(backend)).await;
    assert_eq!(alive(backend), 0);
    assert!(!ground.has_begun(backend));
}

#[tokio::test]
async fn a_guard_that_is_killed_while_the_engine_starts_leaves_nothing() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, drone, mut conn) = ground.connected_through_proxy().await;
    proxy.set(Mode::HoldStarts);
    conn.renew_unread();
    let backend = "ba-guard-killed";
    let executable = ground.executable(json!({}), json!({"mount": "marks"}));
    spawn(&mut conn, backend, executable, key("room", "")).await;
    within(START_TIMEOUT, "a guard asks for a start", proxy.start_asked()).await;
    proxy.set(Mode::Hang);
    for guard in drone.guards() {
        kill(guard, Signal::SIGKILL).unwrap();
    }
    terminated(&mut conn, backend).await;
    proxy.set(Mode::Open);
    until_within(START_TIMEOUT, "the engine is done with it", || !ground.exists(backend)).await;
    assert_eq!(alive(backend), 0);
    assert!(!ground.has_begun(backend));
}

#[tokio::test]
async fn an_end_that_is_asked_for_during_a_pull_does_not_wait_for_it() {
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(container_lease()).await;
    // A registry that takes connections and says nothing.
    let registry = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("{}/app:1", registry.local_addr().unwrap());
    let _drone = ground.drone(&fake);
    let mut conn = fake.conn().await;
    let backend = "ba-pulling";
    spawn(&mut conn, backend, json!({"image": image}), key("room", "")).await;
    conn.expect(backend, BackendStatus::Loading).await;
    let asked = tokio::task::spawn_blocking(move || registry.accept());
    let _connection = within(START_TIMEOUT, "the engine asks the registry", asked).await.unwrap().unwrap();
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    conn.expect(backend, BackendStatus::Terminated).await;
}
