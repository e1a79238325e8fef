//! Disks that refuse writes although `statvfs` shows free bytes.

use super::{wait_not_ready, work_dir};
use crate::members::propose;
use crate::support::{lock_request, mount_or_skip};
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use holdfast_tests::power::Shim;
use nix::libc;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const WAITING: &str = "waiting until the disk accepts writes";

async fn start_alone(data: &Path, env: Vec<(String, String)>) -> Cluster {
    let builder = Cluster::builder().controllers(1).drones(0).controller_flag("--snapshot-every", "100");
    builder.controller_disk(0, data, env).start().await
}

/// Writes entries until the controller has failed, and waits until it names `cause`.
async fn write_until_refused(cluster: &Cluster, cause: &str) {
    let client = cluster.client();
    let write = async {
        for number in 0..u64::MAX {
            let _ = client.acquire_lock(&lock_request(&format!("lock-{number}"))).await;
        }
    };
    tokio::select! {
        () = write => {}
        _ = wait_not_ready(cluster, 0, cause) => {}
    }
}

async fn assert_recovers(cluster: &mut Cluster) {
    cluster.wait_controller(0).await;
    propose(cluster, 0, 10).await;
    assert!(cluster.controllers[0].ended().is_none());
}

fn set_file_size_limit(cluster: &Cluster, bytes: &str) {
    let pid = cluster.controllers[0].pid().unwrap();
    let mut prlimit = Command::new("prlimit");
    assert!(prlimit.args([format!("--pid={pid}"), format!("--fsize={bytes}:")]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_without_inodes_waits_for_some() {
    let dir = work_dir("inodes-");
    let disk = dir.path().join("small");
    let Some(_mounted) = mount_or_skip(&disk, "size=512m,nr_inodes=300") else { return };
    let mut cluster = start_alone(&disk.join("data"), Vec::new()).await;
    let ballast = disk.join("ballast");
    fs::create_dir(&ballast).unwrap();
    (0..).find(|number: &u32| File::create(ballast.join(number.to_string())).is_err());
    write_until_refused(&cluster, "inodes may have run out").await;
    assert_eq!(cluster.controllers[0].log().matches(WAITING).count(), 1);
    fs::remove_dir_all(&ballast).unwrap();
    assert_recovers(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_waits_out_a_quota_a_read_only_disk_and_hidden_lack_of_space() {
    for errno in [libc::EDQUOT, libc::EROFS, libc::ENOSPC] {
        let dir = work_dir("refusing-");
        let data = dir.path().join("node");
        fs::create_dir_all(&data).unwrap();
        let shim = Shim::new(&data, &dir.path().join("control"));
        let mut cluster = start_alone(&data, shim.env()).await;
        shim.fail_syncs(errno);
        let cause = format!("cannot be written to a file: {}", std::io::Error::from_raw_os_error(errno));
        write_until_refused(&cluster, &cause).await;
        cluster.controllers[0].kill9();
        cluster.controllers[0].start();
        if errno == libc::EROFS {
            // Only a new process gets new mounts from its unit.
            assert_eq!(cluster.controllers[0].wait(LONG).await.code(), Some(1));
            shim.heal();
            cluster.controllers[0].start();
        } else {
            wait_not_ready(&cluster, 0, &cause).await;
            assert_eq!(cluster.controllers[0].log().matches(WAITING).count(), 2);
            shim.heal();
        }
        assert_recovers(&mut cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_waits_until_its_file_size_limit_is_raised() {
    let dir = work_dir("size-limit-");
    let mut cluster = start_alone(&dir.path().join("data"), Vec::new()).await;
    set_file_size_limit(&cluster, "1000");
    write_until_refused(&cluster, "cannot be written to a file: File too large").await;
    set_file_size_limit(&cluster, "unlimited");
    assert_recovers(&mut cluster).await;
}

/// Only the directory of the log refuses writes, so each trial succeeds and each restart fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_that_keep_failing_back_off() {
    let dir = work_dir("back-off-");
    let data = dir.path().join("node");
    let shim = Shim::new(&data.join("log"), &dir.path().join("control"));
    let mut cluster = start_alone(&data, shim.env()).await;
    let began = Instant::now();
    shim.fail_syncs(libc::ENOSPC);
    write_until_refused(&cluster, "No space left").await;
    wait_until("the fifth failure", LONG, async || {
        let failures = cluster.controllers[0].log().matches(WAITING).count();
        if failures >= 5 { Ok(()) } else { Err(failures) }
    })
    .await;
    assert!(began.elapsed().as_millis() >= 250 + 500 + 1_000 + 2_000, "{:?}", began.elapsed());
    shim.heal();
    assert_recovers(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_that_cannot_store_its_name_waits_and_then_forms_its_cluster() {
    let dir = work_dir("naming-");
    let data = dir.path().join("node");
    fs::create_dir_all(&data).unwrap();
    let shim = Shim::new(&data, &dir.path().join("control"));
    let builder = Cluster::builder().controllers(1).drones(0).waiting();
    let mut cluster = builder.controller_disk(0, &data, shim.env()).start().await;
    wait_not_ready(&cluster, 0, "holdfast cluster init").await;
    let url = format!("{}/ctrl/cluster/init", cluster.url(0));
    let init = serde_json::json!({"members": [cluster.peer_addr(0)]});
    shim.fail_syncs(libc::EDQUOT);
    assert!(!cluster.http.post(&url, &init).await.status.is_success());
    wait_not_ready(&cluster, 0, "its name cannot be stored").await;
    shim.heal();
    wait_not_ready(&cluster, 0, "holdfast cluster init").await;
    assert!(cluster.http.post(&url, &init).await.status.is_success());
    assert_recovers(&mut cluster).await;
}
