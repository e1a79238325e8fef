//! A drone that ends, and its successor on the same data directory.

use crate::common;
use crate::common::*;
use holdfast_agent::Record;
use holdfast_api::drone::{MessageFromDrone, MessageToDrone, RenewKeysResponse, RenewRefusal, RenewedKey};
use holdfast_api::{BackendState, BackendStatus, LeaseConfig, TerminationKind, TerminationReason};
use holdfast_guard::boot_ms;
use nix::sys::signal::{Signal, kill};
use std::collections::BTreeSet;
use std::path::Path;
use tempfile::TempDir;

/// Runs until its directory holds a file, or it is ended.
const UNTIL_TOLD: &str = "echo up; while [ ! -e done ]; do sleep 0.05; done; exit 7";

pub(crate) const FOREVER: &str = "echo up; exec sleep 300";

/// A drone with one backend that runs, and their controller's end.
pub(crate) async fn running(fake: &mut Fake, data_dir: &Path, backend: &str, script: &str) -> (Drone, Conn) {
    let (drone, mut conn) = fake.start_drone(data_dir).await;
    let others = pids(backend);
    conn.waiting(backend, script).await;
    drone.wrote(backend, "up").await;
    if script == FOREVER {
        // During `exec` a process has no environment, and `pids` would miss it.
        let sleeps = |pid: &i32| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"sleep"))
        };
        until("the shell is replaced", || pids(backend).difference(&others).any(sleeps)).await;
    }
    (drone, conn)
}

/// As [`running`], with a new controller and a new data directory.
pub(crate) async fn with_backend(
    lease: LeaseConfig,
    backend: &str,
    script: &str,
) -> (Fake, TempDir, Drone, Conn) {
    let mut fake = Fake::start(lease).await;
    let dir = tempfile::tempdir().unwrap();
    let (drone, conn) = running(&mut fake, dir.path(), backend, script).await;
    (fake, dir, drone, conn)
}

/// Passes over states that are reported once more, until the backend's end.
pub(crate) async fn terminated(conn: &mut Conn, backend: &str) -> BackendState {
    loop {
        let event = soon("an event", conn.next_event_of(backend)).await;
        if event.state.status() == BackendStatus::Terminated {
            return event.state;
        }
    }
}

/// Waits until nothing is kept of a backend whose end was acknowledged.
pub(crate) async fn forgotten(data_dir: &Path, backend: &str) {
    let journal = dir_of(data_dir, backend).join("journal");
    until("the journal is removed", || !journal.exists()).await;
}

pub(crate) fn refuse(conn: &Conn, backend: &str) {
    let refused = Some(RenewRefusal::NotHolder);
    let keys = vec![RenewedKey { backend: backend.into(), deadlines: None, refused }];
    conn.send(MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys }));
}

#[tokio::test]
async fn a_successor_continues_with_a_running_backend_by_any_wall_clock() {
    let backend = "ba-adopted";
    let (mut fake, dir, drone, first) = with_backend(short_lease(), backend, FOREVER).await;
    let before = pids(backend);
    kill9(drone);
    let mut incarnations = BTreeSet::from([first.handshake.incarnation.clone()]);
    // The wall clock is set between the starts; the last successor goes by the right one again.
    for shift in [Some("-400d"), Some("+400d"), None] {
        let mut command = Drone::command(&fake.url, dir.path());
        if let Some(shift) = shift {
            command
                .env("LD_PRELOAD", libfaketime())
                .env("FAKETIME", shift)
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
                .env("DONT_FAKE_MONOTONIC", "1");
        }
        let drone = Drone { process: command.spawn().unwrap(), data_dir: dir.path().to_owned() };
        let mut conn = fake.conn().await;
        assert!(incarnations.insert(conn.handshake.incarnation.clone()), "each process has its own");
        // Through more than a lease: it is renewed, and not ended.
        let end = boot_ms() + 4_500;
        let first = conn.renewal().await;
        assert_eq!(
            first.keys.iter().map(|key| (key.backend.as_str(), key.token)).collect::<Vec<_>>(),
            [(backend, TOKEN)]
        );
        while boot_ms() < end {
            conn.renewal().await;
        }
        assert_eq!(pids(backend), before, "it was not interrupted");
        kill9(drone);
    }
    let (drone, mut conn) = fake.start_drone(dir.path()).await;
    conn.act("end", backend, terminate(TerminationKind::Soft));
    let state = terminated(&mut conn, backend).await;
    assert_ended_by(&state, Some(TerminationKind::Soft), Some(TerminationReason::External));
    assert_eq!(alive(backend), 0);
    forgotten(dir.path(), backend).await;
    drop(drone);
}

#[tokio::test]
async fn a_backend_that_ended_without_a_drone_is_reported_with_its_exit_code() {
    let backend = "ba-ended";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, UNTIL_TOLD).await;
    kill9(drone);
    std::fs::write(dir_of(dir.path(), backend).join("work/done"), "").unwrap();
    vanished(backend).await;
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    let state = terminated(&mut conn, backend).await;
    assert_ended_by(&state, None, None);
    assert!(matches!(state, BackendState::Terminated { exit_code: Some(7), .. }), "{state:?}");
    forgotten(dir.path(), backend).await;
}

#[tokio::test]
async fn an_adopted_backend_that_ends_is_reported_with_its_exit_code() {
    let backend = "ba-ends-later";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, UNTIL_TOLD).await;
    kill9(drone);
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    conn.renewal().await;
    std::fs::write(dir_of(dir.path(), backend).join("work/done"), "").unwrap();
    let state = terminated(&mut conn, backend).await;
    assert!(matches!(state, BackendState::Terminated { reason: None, exit_code: Some(7), .. }), "{state:?}");
}

#[tokio::test]
async fn a_backend_that_expired_without_a_drone_is_reported_as_expired() {
    let backend = "ba-expired";
    let (mut fake, dir, drone, mut conn) =
        with_backend(lease(500, 1_500, 2_500), backend, "trap '' TERM; echo up; while :; do sleep 300; done")
            .await;
    conn.renew = false;
    kill9(drone);
    vanished(backend).await;
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    let state = terminated(&mut conn, backend).await;
    assert_ended_by(&state, Some(TerminationKind::Hard), Some(TerminationReason::KeyExpired));
}

#[tokio::test]
async fn a_backend_whose_guard_was_killed_or_hangs_for_good_is_ended_and_lost() {
    if lacks_root() {
        return;
    }
    // One that hangs is waited for until its hard deadline is certainly over.
    for (signal, lease) in [(Signal::SIGKILL, long_lease()), (Signal::SIGSTOP, short_lease())] {
        let backend = format!("ba-guard-{}", signal.as_str().to_lowercase());
        let (mut fake, dir, drone, _conn) = with_backend(lease, &backend, FOREVER).await;
        let guard = drone.guard();
        kill9(drone);
        kill(guard, signal).unwrap();
        let (_drone, mut conn) = fake.start_drone(dir.path()).await;
        let state = terminated(&mut conn, &backend).await;
        assert_ended_by(&state, None, Some(TerminationReason::Lost));
        assert_eq!(alive(&backend), 0);
    }
}

#[tokio::test]
async fn a_drone_that_is_told_to_hang_up_leaves_its_backends_to_its_successor() {
    let backend = "ba-left";
    let (mut fake, dir, mut drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    let before = pids(backend);
    drone.signal(Signal::SIGHUP);
    assert_eq!(drone.ended().await.code(), Some(0));
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    conn.renewal().await;
    assert_eq!(pids(backend), before);
    refuse(&conn, backend);
    terminated(&mut conn, backend).await;
}

#[tokio::test]
async fn nothing_is_started_before_it_is_known_which_keys_are_still_held() {
    let backend = "ba-unheld";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    conn.renew = false;
    conn.renewal().await;
    conn.spawn("ba-new", FOREVER).await;
    // Two heartbeats later it has read the spawn, and neither acknowledged nor begun it.
    for _ in 0..2 {
        conn.until("a heartbeat", |message| match message {
            MessageFromDrone::Heartbeat(_) => Some(()),
            MessageFromDrone::AckAction { .. } => panic!("acknowledged"),
            MessageFromDrone::BackendEvent(event) => {
                assert_eq!(event.backend_id, backend, "{event:?}");
                None
            }
            _ => None,
        })
        .await;
    }
    refuse(&conn, backend);
    let state = terminated(&mut conn, backend).await;
    assert_ended_by(&state, Some(TerminationKind::Hard), Some(TerminationReason::KeyExpired));
    assert_eq!(alive(backend), 0);
    conn.waiting("ba-new", FOREVER).await;
}

#[tokio::test]
async fn an_end_that_comes_while_the_spawn_is_put_off_prevents_the_start() {
    let backend = "ba-unheld-too";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    conn.renew = false;
    conn.renewal().await;
    conn.spawn("ba-put-off", FOREVER).await;
    conn.act("end-put-off", "ba-put-off", terminate(TerminationKind::Soft));
    conn.until("the end's acknowledgement", |message| match message {
        MessageFromDrone::AckAction { action_id } => {
            assert_eq!(action_id, "end-put-off", "the spawn is put off");
            Some(())
        }
        _ => None,
    })
    .await;
    refuse(&conn, backend);
    terminated(&mut conn, backend).await;
    conn.spawn("ba-put-off", FOREVER).await;
    let state = terminated(&mut conn, "ba-put-off").await;
    assert!(
        matches!(
            state,
            BackendState::Terminated {
                last_status: BackendStatus::Scheduled,
                reason: Some(TerminationReason::External),
                ..
            }
        ),
        "{state:?}"
    );
    assert_eq!(alive("ba-put-off"), 0);
}

#[tokio::test]
async fn an_end_that_was_begun_continues_under_the_successor() {
    let backend = "ba-ending";
    let script = "trap 'touch asked; sleep 2; exit 4' TERM; echo up; while :; do sleep 0.05; done";
    let (mut fake, dir, drone, mut conn) = with_backend(long_lease(), backend, script).await;
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    let asked = dir_of(dir.path(), backend).join("work/asked");
    until("it is asked to end", || asked.exists()).await;
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    let state = terminated(&mut conn, backend).await;
    assert!(
        matches!(
            state,
            BackendState::Terminated { termination: Some(TerminationKind::Soft), exit_code: Some(4), .. }
        ),
        "{state:?}"
    );
}

#[tokio::test]
async fn an_exit_that_a_stopping_drone_asked_for_is_not_reported_as_unasked() {
    let backend = "ba-asked-unnoted";
    let script = "trap 'touch asked' TERM; echo up; while [ ! -e done ]; do sleep 0.05; done; exit 0";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, script).await;
    drone.signal(Signal::SIGTERM);
    let own = dir_of(dir.path(), backend);
    until("it is asked to end", || own.join("work/asked").exists()).await;
    kill9(drone);
    std::fs::write(own.join("work/done"), "").unwrap();
    until("its guard has ended", || own.join(holdfast_guard::OUTCOME).exists()).await;
    let _next = Drone::start(&fake.url, dir.path());
    let state = terminated(&mut fake.conn().await, backend).await;
    assert!(
        matches!(
            state,
            BackendState::Terminated { termination: Some(TerminationKind::Soft), exit_code: Some(0), .. }
        ),
        "{state:?}"
    );
}

#[tokio::test]
async fn a_spawn_that_is_repeated_to_the_successor_starts_nothing_again() {
    let backend = "ba-once";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    let before = pids(backend);
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    conn.renewal().await;
    conn.heartbeat().await;
    conn.spawn(backend, FOREVER).await;
    conn.until("an acknowledgement", |message| {
        matches!(message, MessageFromDrone::AckAction { .. }).then_some(())
    })
    .await;
    conn.heartbeat().await;
    assert_eq!(pids(backend), before);
    refuse(&conn, backend);
    terminated(&mut conn, backend).await;
}

#[tokio::test]
async fn a_successor_in_another_cluster_ends_the_old_ones_backends_first() {
    let backend = "ba-moved";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    kill9(drone);
    fake.set(|setting| setting.cluster_id = "cluster-2".into());
    let (_next, _conn) = fake.start_drone(dir.path()).await;
    vanished(backend).await;
    forgotten(dir.path(), backend).await;
}

#[tokio::test]
async fn a_backend_that_was_ready_is_so_under_the_successor_unasked() {
    let backend = "ba-was-ready";
    let (mut fake, dir, drone, mut conn) = with_backend(long_lease(), backend, FOREVER).await;
    let journal = std::fs::read(dir_of(dir.path(), backend).join("journal")).unwrap();
    let address = Record::decode(&journal).unwrap().address;
    let server = common::answer_http(address).await;
    conn.expect(backend, BackendStatus::Ready).await;
    // From now on it answers nothing, as one that is busy with its connections.
    server.abort();
    // Its guard gets it at the same time; two heartbeats later it was.
    conn.heartbeat().await;
    conn.heartbeat().await;
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    loop {
        let event = conn.event().await;
        assert!(event.state.status() <= BackendStatus::Ready, "{event:?}");
        if event.state.status() == BackendStatus::Ready {
            break;
        }
    }
}

#[tokio::test]
async fn a_drone_ends_nothing_of_another_drone_with_the_same_backend_id() {
    let (mut fake, mut other_fake) = (Fake::start(long_lease()).await, Fake::start(long_lease()).await);
    let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let backend = "ba-of-two-clusters";
    let (_other, mut other_conn) = running(&mut other_fake, other_dir.path(), backend, FOREVER).await;
    let others = pids(backend);
    let (drone, _conn) = running(&mut fake, dir.path(), backend, FOREVER).await;
    assert!(pids(backend).len() > others.len());
    kill9(drone);
    // What was left has to be ended by its id.
    std::fs::write(dir_of(dir.path(), backend).join("journal"), "").unwrap();
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    conn.waiting("ba-of-one", FOREVER).await;
    until("its own is ended", || pids(backend).len() <= others.len()).await;
    assert_eq!(pids(backend), others, "the other drone's lives on");
    other_conn.heartbeat().await;
}

/// The finished backends had a tenth of the ports, so 50 new ones would almost certainly get one of theirs.
#[tokio::test]
async fn the_ports_of_an_earlier_drones_backends_rest() {
    let dir = tempfile::tempdir().unwrap();
    let resting = 20_000..21_000;
    let dirs = holdfast_drone::DataDir::open(dir.path()).unwrap().backends();
    for port in resting.clone() {
        let record = earlier_record(&format!("ba-ended-{port}"), port);
        let journal = dirs.create(&record.backend).unwrap().dir.join(holdfast_agent::JOURNAL);
        std::fs::write(journal, record.encode().unwrap()).unwrap();
        dirs.forget_backend(&record.backend).unwrap();
    }
    let mut fake = Fake::start(long_lease()).await;
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    for number in 0..50 {
        let backend = format!("ba-rest-{number}");
        let port = conn.waiting(&backend, "exit 0").await.port();
        assert!(!resting.contains(&port), "{port}");
        while conn.event().await.state.status() != BackendStatus::Terminated {}
    }
}
