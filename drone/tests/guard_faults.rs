//! Guards that are killed, stopped or do not do their work.

use crate::common::*;
use crate::conversation::STUBBORN;
use holdfast_api::drone::Action;
use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
use holdfast_guard::processes;
use nix::sys::signal::Signal;
use std::time::Duration;

#[tokio::test]
async fn a_guard_that_is_killed_takes_its_backend_along_and_that_is_reported() {
    if lacks_root() {
        return;
    }
    let (_fake, _dir, drone, mut conn) = connected(long_lease()).await;
    conn.waiting("ba-guardless", "trap '' TERM; setsid sleep 300 & echo up; while :; do sleep 300; done")
        .await;
    drone.wrote("ba-guardless", "up").await;
    let guard = drone.guard();
    nix::sys::signal::kill(guard, Signal::SIGKILL).unwrap();
    let terminated = conn.expect("ba-guardless", BackendStatus::Terminated).await;
    assert_ended_by(&terminated, None, Some(TerminationReason::InternalError));
    assert_eq!(alive("ba-guardless"), 0);
}

#[tokio::test]
async fn a_guard_that_is_killed_before_it_reports_the_start_leaves_nothing() {
    if lacks_root() {
        return;
    }
    let (_fake, _dir, drone, mut conn) = connected(long_lease()).await;
    let backend = "ba-unreported";
    // Not in the data directory, which backends do not see.
    let programs = tempfile::tempdir().unwrap();
    let program = programs.path().join("program");
    // The guard waits for the exec.
    let _leased = leased_program(&program);
    let now = conn.heartbeat().await;
    let Action::Spawn { key, incarnation, .. } = conn.spawn_action("", now) else { unreachable!() };
    let executable = serde_json::json!({"command": [program]});
    conn.act("a", backend, Action::Spawn { executable, key, static_token: None, incarnation });
    conn.expect(backend, BackendStatus::Loading).await;
    conn.expect(backend, BackendStatus::Starting).await;
    let guard = soon("the guard has forked init and backend", async {
        loop {
            if let [guard] = drone.guards()[..]
                && processes::all().unwrap().iter().filter(|p| p.parent == guard.as_raw()).count() == 2
            {
                return guard;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    nix::sys::signal::kill(guard, Signal::SIGKILL).unwrap();
    let terminated = conn.expect(backend, BackendStatus::Terminated).await;
    assert_ended_by(&terminated, None, Some(TerminationReason::InternalError));
    assert_eq!(drone.guards(), [], "no zombies are left either");
}

#[tokio::test]
async fn a_backend_that_ended_under_a_stopped_guard_does_not_keep_its_key() {
    if lacks_root() {
        return;
    }
    let (_fake, _dir, drone, mut conn) = connected(lease(500, 1_500, 2_500)).await;
    let backend = "ba-guard-stopped-process";
    conn.waiting(backend, STUBBORN).await;
    drone.wrote(backend, "up").await;
    let guard = drone.guard();
    nix::sys::signal::kill(guard, Signal::SIGSTOP).unwrap();
    // Its key is renewed all the time, but the guard does not hear of it: the namespace's init ends the backend.
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(alive(backend), 0);
    until("the key is let go of", || !drone.guards().contains(&guard)).await;
}

#[tokio::test]
async fn a_guard_that_does_not_do_its_work_is_killed() {
    if lacks_root() {
        return;
    }
    let (_fake, _dir, drone, mut conn) = connected(long_lease()).await;
    conn.waiting("ba-stuck-guard", STUBBORN).await;
    drone.wrote("ba-stuck-guard", "up").await;
    let guard = drone.guard();
    nix::sys::signal::kill(guard, Signal::SIGSTOP).unwrap();
    // Stopped for so long that nothing more can be told to it.
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let pipe = format!("/proc/{guard}/fd/0");
    let mut pipe = std::fs::OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(pipe).unwrap();
    while pipe.write(b"\n").is_ok() {}
    conn.act("end", "ba-stuck-guard", terminate(TerminationKind::Hard));
    conn.expect("ba-stuck-guard", BackendStatus::HardTerminating).await;
    conn.expect("ba-stuck-guard", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-stuck-guard"), 0);
}

#[tokio::test]
async fn without_root_the_drone_ends_what_a_killed_guard_leaves() {
    use std::os::unix::process::CommandExt;
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(dir.path(), Some(65_534), Some(65_534)).unwrap();
    let process = Drone::command(&fake.url, dir.path()).uid(65_534).gid(65_534).spawn().unwrap();
    let drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    let backend = "ba-unrooted";
    // One that names the backend, and one whose child names nothing.
    let script = "trap '' TERM; setsid sleep 300 & env -i PATH=$PATH setsid sh -c 'sleep 300 & echo $! >&2; wait' & \
                  while :; do sleep 300; done";
    conn.waiting(backend, script).await;
    drone.wrote(backend, "\n").await;
    let nameless: i32 = drone.output(backend).trim().parse().unwrap();
    assert!(processes::one(nameless).unwrap().is_some());
    let guard = drone.guard();
    nix::sys::signal::kill(guard, Signal::SIGKILL).unwrap();
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(alive(backend), 0);
    assert!(processes::one(nameless).unwrap().is_none());
    assert_eq!(drone.guards(), [], "no zombies are left either");
}
