//! Guards, and what stands in for them, that are stopped or wait for a disk at the worst moment.

use crate::adoption::{FOREVER, terminated, with_backend};
use crate::common::*;
use crate::docker_support::{Ground, container_lease, ready};
use holdfast_api::drone::{Action, MessageFromDrone};
use holdfast_api::http::RunOptions;
use holdfast_api::{BackendState, BackendStatus, TerminationKind};
use holdfast_guard::{boot_ms, processes};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use serde_json::json;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Stops a drone and our own processes below it. They are killed when this is dropped.
struct Stopped(Vec<Pid>);

impl Stopped {
    fn all_of(drone: &Drone) -> Self {
        let is_ours =
            |pid: &i32| processes::read(*pid, "comm").unwrap().is_some_and(|it| it.starts_with(b"holdfast-"));
        let drone = i32::try_from(drone.process.id()).unwrap();
        let below = processes::descendants(&processes::all().unwrap(), drone).into_iter().map(|it| it.pid);
        let ours: Vec<Pid> = std::iter::once(drone).chain(below.filter(is_ours)).map(Pid::from_raw).collect();
        assert_eq!(ours.len(), 3, "drone, guard, and init or watchdog");
        ours.iter().for_each(|pid| kill(*pid, Signal::SIGSTOP).unwrap());
        Self(ours)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        for pid in &self.0 {
            let _ = kill(*pid, Signal::SIGKILL);
        }
    }
}

/// Makes some system calls hang, in some processes and their later children, until this is dropped.
struct Hanging(Child);

impl Hanging {
    fn calls_on(path: &Path, calls: &str, pids: &[i32]) -> Self {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", "-e", &format!("inject={calls}:delay_enter=25s"), "-P"]);
        strace.arg(path).args(pids.iter().map(|pid| format!("-p{pid}")));
        let mut hanging = Self(strace.stderr(Stdio::piped()).spawn().unwrap());
        let said = BufReader::new(hanging.0.stderr.as_mut().unwrap()).lines();
        let attached = said.map(Result::unwrap).filter(|line| line.contains("attached"));
        assert_eq!(attached.take(pids.len()).count(), pids.len());
        hanging
    }
}

impl Drop for Hanging {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Renews keys for so long, in which no backend may begin to end.
async fn serve(conn: &mut Conn, time: Duration) {
    let serving = async {
        loop {
            if let MessageFromDrone::BackendEvent(event) = conn.any().await {
                assert!(event.state.status() < BackendStatus::Terminating, "{event:?}");
            }
        }
    };
    let _ = tokio::time::timeout(time, serving).await;
}

async fn ends_within(backend: &str, ms: u64) {
    let began = boot_ms();
    assert!(alive(backend) > 0);
    vanished(backend).await;
    assert!(boot_ms() - began < ms as i64 + LATE_MS, "{} ms", boot_ms() - began);
}

#[tokio::test]
async fn a_backend_ends_in_time_while_every_process_of_ours_is_stopped() {
    if lacks_root() {
        return;
    }
    let (_fake, _dir, drone, mut conn) = with_backend(short_lease(), "ba-all-stopped", FOREVER).await;
    // Beyond the deadline that the guard was armed with.
    serve(&mut conn, Duration::from_millis(short_lease().hard_terminate_ms + 500)).await;
    let _stopped = Stopped::all_of(&drone);
    ends_within("ba-all-stopped", short_lease().hard_terminate_ms).await;
}

#[tokio::test]
async fn a_container_ends_in_time_while_every_process_of_ours_is_stopped() {
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(container_lease()).await;
    let (drone, backend) = (ground.drone(&fake), "ba-container-all-stopped");
    ready(&mut fake.conn().await, backend, ground.executable(json!({}), json!({}))).await;
    let _stopped = Stopped::all_of(&drone);
    ends_within(backend, container_lease().hard_terminate_ms).await;
}

#[tokio::test]
async fn a_container_ends_in_time_while_the_removal_of_its_permit_hangs() {
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(container_lease()).await;
    let (drone, backend) = (ground.drone(&fake), "ba-permit-hangs");
    let (mut conn, permit) = (fake.conn().await, dir_of(&drone.data_dir, backend).join("permit"));
    let _hanging = Hanging::calls_on(&permit, "unlink,unlinkat", &[drone.process.id().cast_signed()]);
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    drone.signal(Signal::SIGKILL);
    ends_within(backend, container_lease().hard_terminate_ms).await;
    assert!(permit.exists(), "its removal has not hung");
}

/// A scan takes seconds on a busy machine with many processes, above all when every guard begins one at the same deadline.
#[tokio::test]
async fn a_container_ends_in_time_while_scans_of_the_processes_hang() {
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(container_lease()).await;
    let (drone, backend) = (ground.drone(&fake), "ba-scans-hang");
    let mut conn = fake.conn().await;
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    let guard = drone.guard().as_raw();
    let [watchdog] = processes::descendants(&processes::all().unwrap(), guard)[..] else {
        panic!("the guard has one child")
    };
    let _hanging = Hanging::calls_on(Path::new("/proc"), "getdents64", &[guard, watchdog.pid]);
    drone.signal(Signal::SIGKILL);
    ends_within(backend, container_lease().hard_terminate_ms).await;
    let call = std::fs::read_to_string(format!("/proc/{guard}/syscall")).unwrap();
    assert!(call.starts_with(&format!("{} ", libc::SYS_getdents64)), "its scan has not hung: {call}");
}

#[tokio::test]
async fn the_key_of_a_container_whose_guard_is_stopped_is_not_renewed_forever() {
    let Some(ground) = Ground::new() else { return };
    let mut fake = Fake::start(container_lease()).await;
    let (drone, backend) = (ground.drone(&fake), "ba-container-guard-stopped");
    let mut conn = fake.conn().await;
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    kill(drone.guard(), Signal::SIGSTOP).unwrap();
    terminated(&mut conn, backend).await;
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn an_end_is_reported_although_the_guard_cannot_write_its_outcome() {
    let (_fake, dir, _drone, mut conn) = with_backend(long_lease(), "ba-no-outcome", FOREVER).await;
    mkfifo(&dir_of(dir.path(), "ba-no-outcome").join("outcome.new"), Mode::S_IRWXU).unwrap();
    conn.act("end", "ba-no-outcome", terminate(TerminationKind::Soft));
    let state = terminated(&mut conn, "ba-no-outcome").await;
    assert!(matches!(state, BackendState::Terminated { signal: Some(15), message: None, .. }), "{state:?}");
}

#[tokio::test]
async fn a_grace_period_ends_although_the_guard_is_stopped() {
    let (mut fake, dir) = (Fake::start(long_lease()).await, tempfile::tempdir().unwrap());
    let script = "(trap '' TERM; echo up; exec sleep 300) & exec sleep 300";
    let (drone, backend) = (Drone::start(&fake.url, dir.path()), "ba-endless-grace");
    let mut conn = fake.conn().await;
    let now = conn.heartbeat().await;
    let Action::Spawn { executable, key, incarnation, .. } = conn.spawn_action(script, now) else {
        unreachable!()
    };
    let executable = RunOptions { grace_seconds: Some(3), ..RunOptions::default() }.with(executable);
    conn.act("spawn", backend, Action::Spawn { executable, key, static_token: None, incarnation });
    drone.wrote(backend, "up").await;
    conn.act("end", backend, terminate(TerminationKind::Soft));
    // The guard reports the end of the main process meanwhile.
    tokio::time::sleep(Duration::from_secs(1)).await;
    kill(drone.guard(), Signal::SIGSTOP).unwrap();
    terminated(&mut conn, backend).await;
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn renewals_that_wait_for_a_stopped_guard_outlast_a_restart_of_the_drone() {
    // If the connection were dropped, this drone would open another, which would be taken for that of the next drone.
    let (mut fake, dir, drone, _conn) =
        with_backend(lease(500, 3_000, 15_000), "ba-stale-hello", FOREVER).await;
    let guard = drone.guard();
    // The kernel would continue a stopped guard when its parent ends.
    kill9(drone);
    let (drone, mut conn) = fake.start_drone(dir.path()).await;
    conn.renewal().await;
    kill(guard, Signal::SIGSTOP).unwrap();
    serve(&mut conn, Duration::from_millis(3_500)).await;
    kill9(drone);
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    serve(&mut conn, Duration::from_millis(200)).await;
    kill(guard, Signal::SIGCONT).unwrap();
    serve(&mut conn, Duration::from_secs(4)).await;
    assert!(alive("ba-stale-hello") > 0);
    conn.act("end", "ba-stale-hello", terminate(TerminationKind::Hard));
    terminated(&mut conn, "ba-stale-hello").await;
}

#[tokio::test]
async fn a_backend_that_gets_no_pid_namespace_is_not_started() {
    if lacks_root() {
        return;
    }
    let (mut fake, dir) = (Fake::start(long_lease()).await, tempfile::tempdir().unwrap());
    // The limit below is that of the drone's own user namespace.
    let plain = Drone::command(&fake.url, dir.path());
    let mut command = Command::new("unshare");
    let process = command
        .args(["-Urpf", "--mount-proc", "--kill-child"])
        .arg(plain.get_program())
        .args(plain.get_args())
        .envs(UNISOLATED)
        .spawn()
        .unwrap();
    let drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    // The only child of `unshare`.
    let pid = drone.guards()[0].to_string();
    let forbid = "echo 0 > /proc/sys/user/max_pid_namespaces";
    let enter = ["--user", "--preserve-credentials", "--target", &pid, "sh", "-c", forbid];
    assert!(Command::new("nsenter").args(enter).status().unwrap().success());
    conn.spawn("ba-no-namespace", FOREVER).await;
    conn.expect("ba-no-namespace", BackendStatus::Loading).await;
    conn.expect("ba-no-namespace", BackendStatus::Starting).await;
    let state = conn.expect("ba-no-namespace", BackendStatus::Terminated).await;
    assert!(format!("{state:?}").contains("no PID namespace"), "{state:?}");
}

#[tokio::test]
async fn a_real_time_signal_is_reported_like_any_other() {
    let script = "setsid sleep 300 & echo up; kill -34 $$";
    let (_fake, _dir, _drone, mut conn) = with_backend(long_lease(), "ba-real-time", script).await;
    let state = terminated(&mut conn, "ba-real-time").await;
    assert!(
        matches!(state, BackendState::Terminated { exit_code: Some(162), signal: Some(34), .. }),
        "{state:?}"
    );
    assert_eq!(alive("ba-real-time"), 0);
}
