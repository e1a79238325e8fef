//! A drone reports `terminated` only with proof about the processes that were started, wherever it runs and whatever has
//! happened to its data directory or its engine.

use crate::adoption::{FOREVER, refuse, running, with_backend};
use crate::common::*;
use crate::docker_support::{Ground, ready, terminated};
use axum::extract::Request;
use holdfast_api::BackendStatus;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::lease::KILL_MS_MAX;
use holdfast_guard::{boot_ms, processes};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a shell script in a directory.
fn sh(dir: &Path, script: &str) {
    assert!(
        Command::new("sh").args(["-ec", script]).current_dir(dir).status().unwrap().success(),
        "{script}"
    );
}

/// A drone's command, started by a shell script that ends in `exec … "$@"`.
fn wrapped(script: &str, drone: &Command) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", script, "sh"]).arg(drone.get_program()).args(drone.get_args());
    command.envs(drone.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

fn start(mut command: Command, data_dir: &Path) -> Drone {
    Drone { process: command.spawn().unwrap(), data_dir: data_dir.to_owned() }
}

/// Starts a drone, which must decide to let a key expire and report no end. Returns its data id.
async fn lets_expire(fake: &mut Fake, mut command: Command, what: &str) -> Option<String> {
    let log = tempfile::NamedTempFile::new().unwrap();
    command.stderr(log.reopen().unwrap());
    let _drone = start(command, log.path());
    let mut conn = fake.conn().await;
    let mut has_decided = false;
    conn.until(what, |message| match message {
        MessageFromDrone::BackendEvent(event) => {
            assert_ne!(event.state.status(), BackendStatus::Terminated, "{what}");
            None
        }
        // A report would come before the heartbeat that follows the decision.
        MessageFromDrone::Heartbeat(_) if has_decided => Some(()),
        _ => {
            has_decided = std::fs::read_to_string(log.path()).unwrap().contains("its key has to expire");
            None
        }
    })
    .await;
    conn.handshake.data_id
}

/// An engine that knows no container.
fn empty_engine(dir: &Path) -> PathBuf {
    let socket = dir.join("empty.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let respond = |request: Request| async move {
        axum::Json(if request.uri().path().ends_with("/version") {
            json!({"ApiVersion": "1.41"})
        } else {
            json!([])
        })
    };
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(respond)).await.unwrap() });
    socket
}

#[tokio::test]
async fn a_drone_on_a_copy_of_the_data_directory_frees_no_key() {
    for (name, script, next) in [
        ("kept", "cp -a data copy", "copy"),
        ("moved", "cp -a data copy; rm -r data", "copy"),
        ("swapped", "cp -a data copy; mv data old; mv copy data", "data"),
    ] {
        let mut fake = Fake::start(long_lease()).await;
        let dir = tempfile::tempdir().unwrap();
        let backend = format!("ba-copy-{name}");
        let (drone, conn) =
            running(&mut fake, &dir.path().join("data"), &backend, "echo up; exec env -i sleep 300").await;
        let guard = drone.guard();
        kill9(drone);
        sh(dir.path(), script);
        let command = Drone::command(&fake.url, &dir.path().join(next));
        assert_ne!(lets_expire(&mut fake, command, script).await, conn.handshake.data_id, "{script}");
        kill(guard, Signal::SIGKILL).expect("the guard holds the deadline");
    }
}

#[tokio::test]
async fn a_renamed_linked_or_mounted_data_directory_is_no_copy() {
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let backend = "ba-no-copy";
    let (mut drone, first) = running(&mut fake, &dir.path().join("data"), backend, FOREVER).await;
    let guard = drone.guard();
    let before = pids(backend);
    let mount = "mkdir mounted; exec unshare -m sh -ec 'mount --bind renamed mounted; exec \"$@\"' sh \"$@\"";
    for (script, next) in [
        ("mv data renamed; exec \"$@\"", "renamed"),
        ("ln -s renamed link; exec \"$@\"", "link"),
        (mount, "mounted"),
    ] {
        kill9(drone);
        let mut command = wrapped(script, &Drone::command(&fake.url, &dir.path().join(next)));
        command.current_dir(dir.path());
        drone = start(command, dir.path());
        let mut conn = fake.conn().await;
        assert_eq!(conn.handshake.data_id, first.handshake.data_id, "{next}");
        conn.renewal().await;
        assert_eq!(pids(backend), before, "{next}");
    }
    // The lock proves the guard's death even to a drone that can see none of these processes.
    kill9(drone);
    kill(guard, Signal::SIGKILL).unwrap();
    let (blind, began) = ("exec unshare --pid --fork --kill-child --mount-proc \"$@\"", boot_ms());
    let _drone = start(wrapped(blind, &Drone::command(&fake.url, &dir.path().join("renamed"))), dir.path());
    terminated(&mut fake.conn().await, backend).await;
    assert!(boot_ms() - began >= KILL_MS_MAX.cast_signed(), "the kernel has had time to kill the namespace");
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn a_replaced_guard_log_hides_no_guard_from_a_drone_in_another_pid_namespace() {
    if lacks_root() {
        return;
    }
    let backend = "ba-log-replaced";
    let (mut fake, dir, drone, conn) = with_backend(long_lease(), backend, FOREVER).await;
    let guard = drone.guard();
    kill9(drone);
    // As rsync or logrotate do.
    sh(&dir_of(dir.path(), backend), "cp -a guard.log new; mv new guard.log");
    let blind = "exec unshare --pid --fork --kill-child --mount-proc \"$@\"";
    let command = wrapped(blind, &Drone::command(&fake.url, dir.path()));
    assert_eq!(lets_expire(&mut fake, command, "a replaced log").await, conn.handshake.data_id);
    assert_eq!(alive(backend), 1);
    kill(guard, Signal::SIGKILL).unwrap();
}

/// The controllers send a spawn again if its acknowledgement was lost and the drone does not list it.
#[tokio::test]
async fn a_backend_whose_directory_was_deleted_is_ended_and_not_started_again() {
    let backend = "ba-deleted";
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), backend, FOREVER).await;
    kill9(drone);
    std::fs::remove_dir_all(dir_of(dir.path(), backend)).unwrap();
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    loop {
        let heartbeat = conn.heartbeat().await;
        conn.act("again", backend, conn.spawn_action(FOREVER, heartbeat));
        let is_acknowledged = conn.until("a response", |message| match message {
            MessageFromDrone::AckAction { .. } => Some(true),
            MessageFromDrone::Heartbeat(_) => Some(false),
            _ => None,
        });
        if is_acknowledged.await {
            break;
        }
    }
    // Its events would come before those of the next backend.
    conn.waiting("ba-after-deleted", FOREVER).await;
    assert_eq!(alive(backend), 0);
    refuse(&conn, "ba-after-deleted");
    terminated(&mut conn, "ba-after-deleted").await;
}

#[tokio::test]
async fn a_backend_whose_directory_was_moved_away_is_not_started_again() {
    let mut fake = Fake::start(long_lease()).await;
    let [dir, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let backend = "ba-moved-away";
    let (drone, _conn) = running(&mut fake, dir.path(), backend, FOREVER).await;
    let guard = drone.guard();
    kill9(drone);
    std::fs::rename(dir_of(dir.path(), backend), elsewhere.path().join(backend)).unwrap();
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    let heartbeat = conn.heartbeat().await;
    conn.act("again", backend, conn.spawn_action(FOREVER, heartbeat));
    conn.until("the acknowledgement", |message| {
        matches!(message, MessageFromDrone::AckAction { .. }).then_some(())
    })
    .await;
    // A spawn that is taken on has its directory by then.
    let is_taken_on = dir_of(dir.path(), backend).exists();
    kill(guard, Signal::SIGKILL).unwrap();
    assert!(!is_taken_on, "a second backend with the same id and token");
}

#[tokio::test]
async fn a_drone_of_containers_frees_no_key_of_an_uncontained_process() {
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(dir.path(), Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
    let mut command = Drone::command(&fake.url, dir.path());
    command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    let (drone, backend) = (start(command, dir.path()), "ba-other-runtime");
    let mut conn = fake.conn().await;
    conn.waiting(backend, "env -i PATH=$PATH setsid sh -c 'echo $$; exec sleep 300' & exec sleep 300").await;
    drone.wrote(backend, "\n").await;
    let (unmarked, guard) = (Pid::from_raw(drone.output(backend).trim().parse().unwrap()), drone.guard());
    kill9(drone);
    kill(guard, Signal::SIGKILL).unwrap();
    let mut command = Drone::command(&fake.url, dir.path());
    command.args(["--runtime", "docker", "--docker-socket"]).arg(empty_engine(dir.path()));
    lets_expire(&mut fake, command, "another runtime").await;
    kill(unmarked, Signal::SIGKILL).expect("it still runs");
}

#[tokio::test]
async fn a_process_that_proc_hides_is_killed_before_its_backend_is_reported() {
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    // A process whose program it may not read is hidden even from its own user.
    sh(dir.path(), &format!("chmod 755 .; install -m 711 /bin/sleep .; install -d -o {UNPRIVILEGED} data"));
    let script = format!(
        "exec unshare -m sh -ec 'mount -t proc -o hidepid=2 proc /proc; \
         exec setpriv --reuid {UNPRIVILEGED} --regid {UNPRIVILEGED} --clear-groups \"$@\"' sh \"$@\""
    );
    let data_dir = dir.path().join("data");
    let drone = start(wrapped(&script, &Drone::command(&fake.url, &data_dir)), &data_dir);
    let (mut conn, backend) = (fake.conn().await, "ba-hidden-child");
    let hide = format!(
        "setsid {}/sleep 300 & while [ -e /proc/$!/stat ]; do sleep 0.01; done",
        dir.path().display()
    );
    conn.waiting(backend, &format!("{hide}; echo $!; wait")).await;
    drone.wrote(backend, "\n").await;
    let hidden = drone.output(backend).trim().parse().unwrap();
    kill(drone.guard(), Signal::SIGKILL).unwrap();
    terminated(&mut conn, backend).await;
    assert_eq!(processes::one(hidden).unwrap(), None);
}

#[tokio::test]
async fn a_container_that_the_next_drones_engine_does_not_know_is_killed_before_it_is_reported() {
    let Some(ground) = Ground::new() else { return };
    let empty = empty_engine(ground.dir.path());
    for runtime in ["docker", "process"] {
        let (mut fake, drone, mut conn) = ground.connected(long_lease()).await;
        let backend = format!("ba-unknown-to-{runtime}");
        ready(&mut conn, &backend, ground.executable(json!({}), json!({}))).await;
        let guard = drone.guard();
        let watchdogs = processes::descendants(&processes::all().unwrap(), guard.as_raw());
        kill9(drone);
        kill(guard, Signal::SIGSTOP).unwrap();
        for pid in watchdogs.iter().map(|watchdog| Pid::from_raw(watchdog.pid)).chain([guard]) {
            kill(pid, Signal::SIGKILL).unwrap();
        }
        assert_eq!(alive(&backend), 1);
        let _drone = match runtime {
            "docker" => ground.drone_at(&fake, &empty),
            _ => Drone::start(&fake.url, &ground.dir.path().join("data")),
        };
        terminated(&mut fake.conn().await, &backend).await;
        assert_eq!(alive(&backend), 0, "{runtime}");
        crate::adoption::forgotten(&ground.dir.path().join("data"), &backend).await;
    }
}

#[tokio::test]
async fn a_drone_on_a_copy_leaves_the_containers_of_the_original_alone() {
    let Some(ground) = Ground::new() else { return };
    let (mut fake, _original, mut conn) = ground.connected(long_lease()).await;
    let backend = "ba-of-the-original";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    let permit = dir_of(&ground.dir.path().join("data"), backend).join("permit.mount");
    until("its directory has settled", || permit.symlink_metadata().is_ok_and(|file| file.is_file())).await;
    sh(ground.dir.path(), "cp -a data copy");
    let mut command = Command::new(DRONE);
    command.args(["--name", "dr-test", "--cluster", &ground.cluster, "--controller", &fake.url]);
    command.envs(UNISOLATED).args(["--runtime", "docker", "--data-dir"]).arg(ground.dir.path().join("copy"));
    lets_expire(&mut fake, command, "a copy that is used at the same time").await;
    assert_eq!(alive(backend), 1);
}
