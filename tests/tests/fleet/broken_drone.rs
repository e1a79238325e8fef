//! One of three drones is alive but broken, while sleeping keys wake through their URLs.

use super::site::FleetCluster;
use crate::support::mount_or_skip;
use futures::future::join_all;
use holdfast_tests::harness::{Cluster, KeyUrl, Responder, binary, lacks_root, skip, target_tmp};
use reqwest::Method;
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

const BROKEN: &str = "dr-broken";
/// The template's program, which each drone looks up on its own `PATH`.
const PROGRAM: &str = "fleet-app";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    ProgramMissing,
    ProgramFails,
    ProgramHangs,
    DiskFull,
    TooLittleMemory,
}

const FAULTS: [Fault; 5] = [
    Fault::ProgramMissing,
    Fault::ProgramFails,
    Fault::ProgramHangs,
    Fault::DiskFull,
    Fault::TooLittleMemory,
];

/// Unlike `Disk::fill`, this leaves no byte free.
fn fill(disk: &Path) {
    let mut ballast = File::create(disk.join("ballast")).unwrap();
    let error = std::io::copy(&mut std::io::repeat(7), &mut ballast).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
}

/// Backends with a memory limit need root, and cgroups that are writable and the machine's own.
fn can_limit_memory() -> bool {
    let top = Path::new("/sys/fs/cgroup");
    let is_writable = |file: &str| File::options().write(true).open(top.join(file)).is_ok();
    let can =
        is_writable("memory/tasks") || (is_writable("cgroup.procs") && !top.join("cgroup.type").exists());
    if !can {
        skip("no cgroups can be made here");
    }
    can
}

/// Installs the program in a new directory as a drone with this fault has it, and returns that drone's `PATH`.
fn install(dir: &Path, fault: Option<Fault>) -> String {
    fs::create_dir(dir).unwrap();
    let program = dir.join(PROGRAM);
    let script = |line: &str| {
        fs::write(&program, format!("#!/bin/sh\n{line}\n")).unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    };
    match fault {
        Some(Fault::ProgramMissing) => {}
        Some(Fault::ProgramFails) => script("exit 1"),
        Some(Fault::ProgramHangs) => script("exec sleep 600"),
        Some(Fault::DiskFull | Fault::TooLittleMemory) | None => {
            symlink(binary("test-backend"), &program).unwrap()
        }
    }
    format!("{}:{}", dir.display(), std::env::var("PATH").unwrap())
}

#[derive(Debug)]
struct Figures {
    failed_requests: Vec<String>,
    starts: usize,
    starts_on_broken: usize,
}

/// Wakes keys at this interval, or else one after the other. `None` if this machine cannot produce the fault.
async fn wake(fault: Fault, keys: u32, interval: Option<Duration>) -> Option<Figures> {
    let needs_root = matches!(fault, Fault::DiskFull | Fault::TooLittleMemory);
    if (needs_root && lacks_root()) || (fault == Fault::TooLittleMemory && !can_limit_memory()) {
        return None;
    }
    let programs = tempfile::Builder::new().prefix("fleet-").tempdir_in(target_tmp()).unwrap();
    let path = install(&programs.path().join("good"), None);
    let cluster = Cluster::builder().controllers(1).drones(3).drone_env("PATH", &path).start().await;
    let mut site = FleetCluster::new(cluster).await;
    // The idle limit bounds the number of processes, and still leaves the broken drone with the fewest backends.
    let mut template =
        json!({"executable": site.cluster.backend().spawn_config("").executable, "max_idle_seconds": 30});
    template["executable"]["command"] = json!([PROGRAM]);
    match fault {
        Fault::ProgramHangs => template["ready_timeout_seconds"] = json!(4),
        Fault::TooLittleMemory => {
            template["executable"]["resource_limits"] = json!({"memory_limit_bytes": 128 << 20})
        }
        _ => {}
    }
    site.put(template).await;
    let names: Vec<_> = (0..keys).map(|number| format!("k{number}")).collect();
    let mut urls = Vec::new();
    for names in names.chunks(4) {
        urls.extend(join_all(names.iter().map(|name| site.sleeping(name))).await);
    }

    let data_dir = site.cluster.dir().join(BROKEN);
    let disk = match fault {
        Fault::DiskFull => Some(mount_or_skip(&data_dir, "size=32m,mode=700")?),
        _ => None,
    };
    let path = install(&programs.path().join("broken"), Some(fault));
    site.replace_drone(2, BROKEN, |drone| {
        drone.set_env("PATH", &path);
        if fault == Fault::TooLittleMemory {
            drone.set_flag("--max-memory", "64MiB");
        }
    })
    .await;
    if disk.is_some() {
        fill(&data_dir);
    }

    let site = &site;
    let open = async |url: &KeyUrl, after: Duration| {
        tokio::time::sleep(after).await;
        Responder::of(site.request(url, Method::GET, "/").await).err()
    };
    let mut errors = Vec::new();
    if let Some(interval) = interval {
        errors.extend(
            join_all(urls.iter().zip(0..keys).map(|(url, number)| open(url, interval * number))).await,
        );
    } else {
        for url in &urls {
            errors.push(open(url, Duration::ZERO).await);
        }
    }
    site.cluster.journal.assert_no_overlap();
    let starts = site.starts("/cluster", &site.cluster.name).await - urls.len();
    let starts_on_broken = site.starts("/drone", BROKEN).await;
    Some(Figures { failed_requests: errors.into_iter().flatten().collect(), starts, starts_on_broken })
}

async fn assert_harmless(fault: Fault) {
    let Some(figures) = wake(fault, 20, None).await else { return };
    // The first start, and two probes if this machine is slow.
    assert!(figures.failed_requests.is_empty() && figures.starts_on_broken <= 3, "{figures:?}");
}

#[tokio::test]
async fn a_drone_without_the_program_fails_no_request() {
    assert_harmless(Fault::ProgramMissing).await;
}

#[tokio::test]
async fn a_drone_on_which_the_program_hangs_fails_no_request() {
    assert_harmless(Fault::ProgramHangs).await;
}

#[tokio::test]
async fn a_drone_with_a_full_disk_fails_no_request() {
    assert_harmless(Fault::DiskFull).await;
}

#[tokio::test]
async fn a_drone_with_too_little_memory_fails_no_request() {
    assert_harmless(Fault::TooLittleMemory).await;
}

#[tokio::test]
#[ignore = "five clusters for four minutes: make test-soak"]
async fn a_broken_drone_fails_no_request_and_gets_at_most_5_percent_of_the_starts() {
    let all = join_all(FAULTS.map(|fault| wake(fault, 200, Some(Duration::from_secs(1))))).await;
    let all: Vec<_> =
        FAULTS.into_iter().zip(all).filter_map(|(fault, figures)| Some((fault, figures?))).collect();
    println!("\n200 keys wake at one a second, and one of three drones is broken");
    for (fault, Figures { failed_requests, starts, starts_on_broken }) in &all {
        let (failed, percent) = (failed_requests.len(), 100.0 * *starts_on_broken as f64 / *starts as f64);
        println!(
            "{fault:?}: {failed} failed requests; it got {starts_on_broken} of {starts} starts ({percent:.1} %)"
        );
    }
    for (fault, figures) in all {
        let is_avoided = figures.starts_on_broken * 20 <= figures.starts;
        assert!(figures.failed_requests.is_empty() && is_avoided, "{fault:?}: {figures:?}");
    }
}
