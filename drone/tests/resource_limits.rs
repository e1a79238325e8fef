//! `resource_limits` of process backends, with the control groups that this machine has: version 1 or 2.

use crate::common::*;
use holdfast_api::drone::Action;
use holdfast_api::{BackendState, TerminationKind, TerminationReason};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, access};
use serde_json::{Value, json};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const GROUPS: &str = "/sys/fs/cgroup";

/// A controller; `None` without root, and in a container, whose control groups are read-only or not the machine's.
async fn controller() -> Option<Fake> {
    let top = Path::new(GROUPS);
    let is_writable = |file: &str| access(&top.join(file), AccessFlags::W_OK).is_ok();
    let has_v1 = ["memory/tasks", "cpu/cpu.cfs_quota_us", "pids/tasks"].into_iter().all(is_writable);
    let has_v2 = is_writable("cgroup.procs") && !top.join("cgroup.type").exists();
    if !is_root() || !(has_v1 || has_v2) {
        skip("no cgroups can be made here");
        return None;
    }
    Some(Fake::start(long_lease()).await)
}

async fn spawn(conn: &mut Conn, backend: &str, script: &str, limits: Value) {
    if conn.latest_heartbeat == i64::MIN {
        conn.heartbeat().await;
    }
    let mut spawn = conn.spawn_action(script, conn.latest_heartbeat);
    let Action::Spawn { executable, .. } = &mut spawn else { unreachable!() };
    executable["resource_limits"] = limits;
    conn.act(backend, backend, spawn);
}

/// Exit code and message of the next backend that ends.
async fn end(conn: &mut Conn) -> (Option<i32>, Option<String>) {
    loop {
        if let BackendState::Terminated { exit_code, message, .. } = conn.event().await.state {
            return (exit_code, message);
        }
    }
}

/// The groups below `dir` that a backend has named by printing `/proc/self/cgroup`.
fn groups(dir: &Path, output: &str) -> Vec<PathBuf> {
    let name = dir.file_name().unwrap().to_string_lossy();
    if name.starts_with("holdfast-ba-") && output.contains(&*name) {
        return vec![dir.to_owned()];
    }
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.flat_map(|entry| groups(&entry.path(), output)).collect()
}

#[tokio::test]
async fn a_backend_gets_no_more_memory_and_processes_than_its_limits() {
    let Some(mut fake) = controller().await else { return };
    let dir = tempfile::tempdir().unwrap();
    let (drone, mut conn) = fake.start_drone(dir.path()).await;
    let fills_32_mib = "exec dd if=/dev/zero of=/dev/null bs=32M count=1";
    spawn(&mut conn, "ba-memory-fits", fills_32_mib, json!({"memory_limit_bytes": 128 << 20})).await;
    assert_eq!(end(&mut conn).await, (Some(0), None));
    spawn(&mut conn, "ba-memory-exceeds", fills_32_mib, json!({"memory_limit_bytes": 16 << 20})).await;
    let message = "it ran out of memory; memory_limit_bytes is 16777216";
    assert_eq!(end(&mut conn).await, (Some(137), Some(message.to_owned())));

    let forks = "for n in 2 3 4 5; do sleep 300 & echo process $n; done";
    spawn(&mut conn, "ba-forks", forks, json!({"processes_max": 3})).await;
    end(&mut conn).await;
    let output = drone.output("ba-forks");
    assert!(output.contains("process 3") && !output.contains("process 4"), "{output}");
}

/// The groups are removed after an end that was asked for, and after the death of the guard.
#[tokio::test]
async fn a_busy_backend_is_throttled_can_be_ended_and_leaves_no_group() {
    let Some(mut fake) = controller().await else { return };
    let dir = tempfile::tempdir().unwrap();
    let (drone, mut conn) = fake.start_drone(dir.path()).await;
    for (backend, kills_guard, is_kept) in [
        ("ba-busy", false, false),
        ("ba-busy-unguarded", true, false),
        ("ba-kept-limits", false, true),
        ("ba-kept-unguarded", true, true),
    ] {
        let limits = json!({"cpu_percent": 3, "memory_limit_bytes": 64 << 20, "processes_max": 8});
        spawn(&mut conn, backend, "cat /proc/self/cgroup; echo begun; while :; do :; done", limits).await;
        drone.wrote(backend, "begun").await;
        let groups = groups(Path::new(GROUPS), &drone.output(backend));
        let read = |file: &str| -> String {
            groups.iter().flat_map(|group| std::fs::read_to_string(group.join(file))).collect()
        };
        let quota = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"].map(read).concat();
        assert_eq!(quota.split_whitespace().collect::<Vec<_>>(), ["3000", "100000"]);
        soon("the kernel throttles it", async {
            let is_throttled =
                |line: &str| line.strip_prefix("nr_throttled ").is_some_and(|times| times != "0");
            while !read("cpu.stat").lines().any(is_throttled) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        let guard = drone.guard();
        assert!(!read("cgroup.procs").lines().any(|pid| pid == guard.to_string()), "the guard is limited");
        // A group with a process below it cannot be removed, and shows the limit under which the backend died.
        let mut keeper = tokio::process::Command::new("sleep").arg("300").kill_on_drop(true).spawn().unwrap();
        for group in groups.iter().filter(|_| is_kept) {
            std::fs::create_dir(group.join("keep")).unwrap();
            std::fs::write(group.join("keep/cgroup.procs"), keeper.id().unwrap().to_string()).unwrap();
        }
        if kills_guard {
            kill(guard, Signal::SIGKILL).unwrap();
        } else {
            let (kind, reason) = (TerminationKind::Hard, TerminationReason::External);
            conn.act("end", backend, Action::Terminate { kind, reason });
        }
        end(&mut conn).await;
        let quota = ["cpu.max", "cpu.cfs_quota_us"].map(read).concat();
        keeper.kill().await.unwrap();
        // Now that they are empty, a drone may remove them first.
        for group in groups.iter().filter(|_| is_kept) {
            let _ = (std::fs::remove_dir(group.join("keep")), std::fs::remove_dir(group));
        }
        assert!(!is_kept || matches!(quota.trim(), "-1" | "max 100000"), "{quota}");
        assert!(!groups.iter().any(|group| group.exists()), "{groups:?}");
    }
}

#[tokio::test]
async fn a_backend_whose_limits_cannot_be_enforced_is_not_started() {
    let Some(mut fake) = controller().await else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut command = Drone::command(&fake.url, dir.path());
    // SAFETY: only system calls between fork and exec.
    unsafe {
        command.pre_exec(|| {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
            Ok(mount(Some("none"), GROUPS, Some("tmpfs"), MsFlags::MS_RDONLY, none)?)
        });
    }
    let _drone = Drone { process: command.spawn().unwrap(), data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    spawn(&mut conn, "ba-unenforced", "true", json!({"processes_max": 3})).await;
    let (exit_code, message) = end(&mut conn).await;
    assert_eq!(exit_code, None);
    assert!(
        message
            .unwrap()
            .starts_with("resource_limits.processes_max cannot be enforced on this drone: /sys/fs/cgroup/")
    );
    spawn(&mut conn, "ba-unlimited", "true", json!({})).await;
    assert_eq!(end(&mut conn).await, (Some(0), None));
}

#[tokio::test]
async fn a_backend_with_an_unknown_limit_is_not_started() {
    let (_fake, _dir, _drone, mut conn) = connected(long_lease()).await;
    let name = format!("memory_limit{}", "x".repeat(10_000));
    spawn(&mut conn, "ba-unknown-limit", "true", json!({name: 1})).await;
    let (exit_code, message) = end(&mut conn).await;
    assert_eq!(exit_code, None);
    let message = message.unwrap();
    assert!(message.contains("memory_limitxx") && message.contains("processes_max"), "{message}");
    spawn(&mut conn, "ba-null-limit", "true", json!({"later": null})).await;
    assert_eq!(end(&mut conn).await, (Some(0), None));
}
