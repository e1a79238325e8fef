//! Slow, full and failing disks under real controllers.

mod file_systems;
mod refused_writes;

use crate::cli::{assert_exits, cluster_status};
use crate::support::{mount_or_skip, not_ready_reason};
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{ConnectResponse, LeaderChanges};
use holdfast_tests::harness::{Cluster, Disk, LONG, target_tmp, wait_slowly, wait_until};
use holdfast_tests::power::Shim;
use nix::sys::signal::Signal;
use reqwest::Method;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

fn work_dir(prefix: &str) -> TempDir {
    tempfile::Builder::new().prefix(prefix).tempdir_in(target_tmp().canonicalize().unwrap()).unwrap()
}

async fn wait_not_ready(cluster: &Cluster, index: usize, word: &str) -> String {
    wait_slowly(&format!("controller {} is not ready: {word}", index + 1), LONG, async || {
        let seen = not_ready_reason(cluster, index).await;
        if seen.as_ref().is_ok_and(|reason| reason.contains(word)) { seen } else { Err(format!("{seen:?}")) }
    })
    .await
}

/// One metric of a controller.
async fn metric(cluster: &Cluster, index: usize, name: &str) -> String {
    let text = cluster.metrics(index).await;
    let line = text.lines().find(|line| line.split([' ', '{']).next() == Some(name));
    line.unwrap_or_else(|| panic!("{name} in\n{text}")).rsplit(' ').next().unwrap().to_owned()
}

/// Waits for a metric; for a moment no process may listen.
async fn wait_metric(cluster: &Cluster, index: usize, name: &str, value: &str) {
    let url = format!("{}/metrics", cluster.url(index));
    wait_until(&format!("{name} is {value}"), LONG, async || {
        let answer = cluster.http.send(Method::GET, &url, &[], None).await.map_err(|e| e.to_string())?;
        let line = answer.text.lines().find(|line| line.split([' ', '{']).next() == Some(name));
        if line.is_some_and(|line| line.ends_with(&format!(" {value}"))) { Ok(()) } else { Err(answer.text) }
    })
    .await;
}

async fn hold(cluster: &Cluster, count: usize) -> BTreeMap<String, ConnectResponse> {
    let mut held = BTreeMap::new();
    for n in 0..count {
        let key = format!("held-{n}");
        held.insert(key.clone(), cluster.connect_ready(&key).await);
    }
    held
}

async fn assert_held(cluster: &Cluster, held: &BTreeMap<String, ConnectResponse>) {
    for (name, answer) in held {
        let key = cluster.key(name).await.unwrap_or_else(|| panic!("{name} is free"));
        assert_eq!((&key.backend, key.token), (&answer.backend_id, answer.fencing_token), "{name}");
    }
    cluster.journal.assert_no_overlap();
}

/// Three controllers, each on a disk that the test controls.
async fn start_with_shims(dir: &TempDir) -> (Cluster, Vec<Shim>) {
    let mut builder = Cluster::builder().lease("renew=1s,soft=7s,hard=8s,expiry=10s");
    let mut shims = Vec::new();
    for index in 0..3 {
        let data = dir.path().join(format!("node-{index}"));
        fs::create_dir_all(&data).unwrap();
        let shim = Shim::new(&data, &dir.path().join(format!("control-{index}")));
        builder = builder.controller_disk(index, &data, shim.env());
        shims.push(shim);
    }
    (builder.start().await, shims)
}

/// A follower whose disk is stuck still responds to heartbeats. With it as the only other voter, nothing could be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_does_not_count_on_a_follower_whose_disk_is_stuck() {
    let dir = work_dir("stuck-");
    let (cluster, shims) = start_with_shims(&dir).await;
    // While a key is held, the leader appends an entry every second.
    hold(&cluster, 1).await;
    let leader = cluster.leader().await;
    let (stuck, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    shims[stuck].delay_syncs_ms(3_600_000);
    wait_not_ready(&cluster, stuck, "stuck").await;
    let url = format!("{}/ctrl/cluster/members/{}", cluster.url(leader), cluster.id(healthy));
    cluster.http.ask(Method::DELETE, &url, &[], None).await.refused(ApiErrorKind::ChangeUnsafe);
    shims[stuck].heal();
}

/// The disk of the leader takes longer for a sync than a lease lasts. It must hand over, must not expire or extend anything,
/// and must not be missed: keys are acquired and renewed all the time (etcd issues 15247 and 12528).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_is_stuck_hands_over_and_comes_back_as_a_follower() {
    let dir = work_dir("slow-");
    let (cluster, shims) = start_with_shims(&dir).await;
    let held = hold(&cluster, 3).await;
    let old = cluster.leader().await;
    let term: u64 = metric(&cluster, old, "holdfast_term").await.parse().unwrap();

    // A client acquires new keys all the time.
    let (stop, acquired) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let worker = {
        let (client, backend) = (cluster.client(), cluster.backend());
        let (stop, acquired) = (stop.clone(), acquired.clone());
        tokio::spawn(async move {
            for n in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let answer = client.connect_key(&backend.request(&format!("new-{n}"))).await;
                answer.unwrap_or_else(|e| panic!("new-{n}: {e}"));
                acquired.fetch_add(1, Ordering::Relaxed);
                // Not faster than the drone can start them.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        })
    };
    let began = Instant::now();
    shims[old].delay_syncs_ms(3_600_000);
    let new = cluster.leader_other_than(old).await;
    println!("another leader {:?} after the disk got stuck", began.elapsed());
    let reason = wait_not_ready(&cluster, old, "stuck").await;
    assert!(reason.contains("the log"), "{reason}");
    assert_eq!(metric(&cluster, old, "holdfast_disk_stuck").await, "1");
    assert!(
        metric(&cluster, old, "holdfast_log_sync_in_flight_seconds").await.parse::<f64>().unwrap() >= 2.0
    );
    let later: u64 = metric(&cluster, new, "holdfast_term").await.parse().unwrap();
    assert_eq!(later, term + 1, "one hand-over, no other election");

    // Longer than a lease: a key that expires by the stuck leader's clock, or depends on its renewals, would be gone.
    let from = cluster.info().await.cluster_time;
    wait_slowly("a lease and more has passed, and keys are acquired", LONG, async || {
        let now = cluster.http.get(&format!("{}/ctrl/cluster", cluster.url(new))).await.json();
        let past = now["cluster_time"].as_u64().unwrap().saturating_sub(from);
        if past >= 11_000 { Ok(()) } else { Err(past) }
    })
    .await;
    assert_held(&cluster, &held).await;
    assert!(acquired.load(Ordering::Relaxed) >= 10, "acquisitions went on");
    // What the stuck one is asked it passes on, or says that it can't: never an answer of its own.
    let request = cluster.backend().request("held-0");
    let answer = cluster.http.connect(&cluster.url(old), &request).await;
    if answer.status.is_success() {
        assert_eq!(answer.read::<ConnectResponse>().fencing_token, held["held-0"].fencing_token);
    }

    shims[old].heal();
    cluster.wait_controller(old).await;
    assert_eq!(metric(&cluster, old, "holdfast_is_leader").await, "0");
    stop.store(true, Ordering::Relaxed);
    worker.await.unwrap();
    assert_held(&cluster, &held).await;
}

/// A file system in memory of its own, gone when this is dropped.
struct SmallDisk {
    path: PathBuf,
    _mounted: Disk,
}

impl SmallDisk {
    /// `None`, with a word why, where nothing can be mounted.
    fn mount(path: &Path, mib: usize) -> Option<Self> {
        Some(Self { path: path.to_owned(), _mounted: mount_or_skip(path, &format!("size={mib}m"))? })
    }

    /// Leaves `free` bytes.
    fn fill(&self, free: u64) {
        let now = holdfast_raft_store::disk::free_bytes(&self.path).unwrap();
        let mut ballast = File::options().create(true).append(true).open(self.path.join("ballast")).unwrap();
        let mut left = now.saturating_sub(free);
        let chunk = vec![7; 64 << 10];
        while left > 0 {
            let len = usize::try_from(left).unwrap().min(chunk.len());
            match ballast.write(&chunk[..len]) {
                Ok(written) => left -= written as u64,
                // Another process took the rest: the disk is full.
                Err(_) => return,
            }
        }
    }

    fn empty(&self) {
        fs::remove_file(self.path.join("ballast")).unwrap();
    }
}

/// Only the directory of the snapshots is full, so that no other write fails first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_does_not_fit_is_deferred_until_there_is_space() {
    let dir = work_dir("snapshot-");
    let builder = Cluster::builder().controllers(1).drones(0).controller_flag("--snapshot-every", "100");
    let cluster = builder.controller_disk(0, &dir.path().join("data"), Vec::new()).start().await;
    let Some(disk) = SmallDisk::mount(&dir.path().join("data/snapshots"), 64) else { return };
    disk.fill(0);
    crate::members::propose(&cluster, 0, 250).await;
    cluster.controllers[0].wait_log(0, "no snapshot is built until the disk has space", LONG).await;
    assert_eq!(metric(&cluster, 0, "holdfast_snapshot_index").await, "0");
    disk.empty();
    wait_until("a snapshot is built", LONG, async || {
        crate::members::propose(&cluster, 0, 50).await;
        let index = metric(&cluster, 0, "holdfast_snapshot_index").await;
        if index == "0" { Err(index) } else { Ok(()) }
    })
    .await;
    assert!(!cluster.controllers[0].log().contains("No space left"), "{}", cluster.controllers[0].log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_takes_no_writes_is_not_healthy_and_the_pause_is_noted_afterwards() {
    let dir = work_dir("paused-");
    let Some(disk) = SmallDisk::mount(&dir.path().join("small"), 32) else { return };
    let builder = Cluster::builder().controllers(1).drones(0).controller_flag("--disk-reserve", "6MiB");
    let cluster = builder.controller_disk(0, &disk.path.join("data"), Vec::new()).start().await;
    let url = cluster.url(0);
    let args = ["--controller", &url, "cluster", "status"];
    let before = assert_exits(&args, &[], 0, LONG).await;
    assert!(before.contains("note: member 1: the disk has "), "{before}");

    disk.fill(3 << 20);
    wait_slowly("the metrics say that writes fail", LONG, async || {
        let metrics = cluster.metrics(0).await;
        if metrics.contains("{kind=\"writes_failing\"} 1\n") { Ok(()) } else { Err(metrics) }
    })
    .await;
    let during = assert_exits(&args, &[], 1, LONG).await;
    assert!(during.starts_with("NOT SERVING\n- no write has succeeded for "), "{during}");
    assert!(during.contains("note: member 1: the disk is full"), "{during}");

    disk.empty();
    wait_metric(&cluster, 0, "holdfast_healthy", "1").await;
    let after = cluster_status(&url).await;
    assert!(after.starts_with("healthy\n") && after.contains("note: writes paused for "), "{after}");
    let listed: LeaderChanges = cluster.http.get(&format!("{url}/ctrl/cluster/leaders")).await.ok();
    assert!(listed.pauses[0].length_ms >= 4_000, "{listed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_costs_its_controller_the_lead_and_then_its_service() {
    let dir = work_dir("full-");
    // Too small for RocksDB's preallocation, so that every write asks for space.
    let Some(disk) = SmallDisk::mount(&dir.path().join("small"), 32) else { return };
    let mut builder = Cluster::builder().controller_flag("--disk-reserve", "6MiB");
    builder = builder.controller_disk(0, &disk.path.join("data"), Vec::new());
    let mut cluster = builder.start().await;
    let mut held = hold(&cluster, 2).await;
    // The one with the small disk is to lead.
    cluster.make_leader(0).await;
    assert_eq!(metric(&cluster, 0, "holdfast_disk_full").await, "0");

    // Less than the reserve: it hands over, says so, and follows.
    disk.fill(3 << 20);
    let new = cluster.leader_other_than(0).await;
    let reason = wait_not_ready(&cluster, 0, "the disk is full").await;
    assert!(reason.contains("6291456"), "{reason}");
    assert_eq!(metric(&cluster, 0, "holdfast_disk_full").await, "1");
    assert!(cluster.controllers[0].log().contains("the disk is full"), "{}", cluster.controllers[0].log());
    held.insert("meanwhile".into(), cluster.connect_ready("meanwhile").await);
    // It may be the next one to which leadership is handed over, but does not keep it.
    wait_until("the other fit one leads", LONG, async || {
        let leader = cluster.leader().await;
        if leader == 3 - new {
            return Ok(());
        }
        let url = format!("{}/ctrl/cluster/transfer-leader", cluster.url(leader));
        Err((leader, cluster.http.ask(Method::POST, &url, &[], None).await))
    })
    .await;
    disk.empty();
    cluster.wait_controller(0).await;
    wait_metric(&cluster, 0, "holdfast_disk_full", "0").await;

    // Nothing at all is left: a write fails, the node says why it does not serve, and starts afresh when there is space.
    let pid = cluster.controllers[0].pid();
    let mut n = 0;
    let reason = wait_until("a write has failed", LONG, async || {
        // Again and again: RocksDB gives back what it had preallocated.
        disk.fill(0);
        let key = format!("full-{n}");
        n += 1;
        held.insert(
            key.clone(),
            cluster.client().connect_key(&cluster.backend().request(&key)).await.unwrap(),
        );
        let failure = async || match not_ready_reason(&cluster, 0).await {
            Ok(reason) if reason.contains("No space left") => Ok(reason),
            seen => Err(format!("{seen:?}")),
        };
        failure().await?;
        // Closing the databases can give back enough for an immediate restart.
        disk.fill(0);
        tokio::time::sleep(Duration::from_millis(500)).await;
        failure().await
    })
    .await;
    println!("not ready: {reason}");
    wait_metric(&cluster, 0, "holdfast_failed", "1").await;
    wait_metric(&cluster, 0, "holdfast_disk_full", "1").await;
    held.insert("without-it".into(), cluster.connect_ready("without-it").await);
    disk.empty();
    cluster.wait_controller(0).await;
    assert_eq!(cluster.controllers[0].pid(), pid, "the same process, started afresh");
    assert!(cluster.controllers[0].ended().is_none());
    assert_held(&cluster, &held).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_node_for_good_and_nothing_acknowledged_is_lost() {
    let dir = work_dir("failing-");
    let data = dir.path().join("node");
    fs::create_dir_all(&data).unwrap();
    let shim = Shim::new(&data, &dir.path().join("control"));
    let mut cluster = Cluster::builder().controller_disk(0, &data, shim.env()).start().await;
    let held = hold(&cluster, 2).await;
    shim.fail_syncs(nix::libc::EIO);
    cluster.connect_ready("while-failing").await;
    let status = cluster.controllers[0].wait(LONG).await;
    assert_eq!(status.code(), Some(1), "{}", cluster.controllers[0].log());
    let log = cluster.controllers[0].log();
    assert!(log.contains("Input/output error"), "{log}");
    shim.heal();
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    assert_held(&cluster, &held).await;
}

/// A request whose body never comes keeps the controller between the failure of its replica and the wait for space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_just_after_a_write_found_no_space_ends_the_controller() {
    let dir = work_dir("no-space-");
    let data = dir.path().join("node");
    fs::create_dir_all(&data).unwrap();
    let shim = Shim::new(&data, &dir.path().join("control"));
    let mut cluster = Cluster::builder().controllers(1).controller_disk(0, &data, shim.env()).start().await;
    let addr = cluster.url(0).replace("http://", "");
    let (mut request, mut status) = (TcpStream::connect(&addr).unwrap(), [0; 12]);
    let head = "POST /ctrl/connect HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n\
        content-length: 9\r\nexpect: 100-continue\r\n\r\n";
    request.write_all(head.as_bytes()).unwrap();
    request.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 100");
    // The drone's next heartbeat is a write.
    shim.fail_syncs(nix::libc::ENOSPC);
    wait_until("it no longer listens", LONG, async || TcpStream::connect(&addr).err().ok_or("it listens"))
        .await;
    cluster.controllers[0].signal(Signal::SIGTERM);
    shim.heal();
    drop(request);
    assert!(cluster.controllers[0].wait(LONG).await.success(), "{}", cluster.controllers[0].log());
}
