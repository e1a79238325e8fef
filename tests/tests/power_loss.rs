//! Power loss at hundreds of moments of a run with load: of every controller at once, of one of them, of some.
//!
//! One run is journaled (see `holdfast_tests::power`); then the journal is cut at random places, each node's disk is rebuilt
//! as a power loss there leaves it, and opened with the checks of a start. From some of the cuts the real cluster is started.
//!
//! Other tests cut the power of real ext4 and XFS disks, which checks the rules by which those disks are
//! rebuilt.

use crate::members::wait_drones;
use futures::future::join_all;
use holdfast_api::http::{ConnectResponse, KeyPage};
use holdfast_keys::KeyReads;
use holdfast_raft_store::inspect::{self, Inspected};
use holdfast_tests::harness::{
    Cluster, FileSystem, LONG, PowerCut, Process, copy_dir, files_below, lacks_machines, seed, target_tmp,
    wait_until,
};
use holdfast_tests::power::{Disk, Journal, Loss, Op, Shim, clean_tmpfs_dir};
use holdfast_tests::sim_drone::{AutoDrone, Identity};
use holdfast_types::{FencingToken, KeyName};
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::task::JoinSet;

const NODES: usize = 3;
/// Renewed often, expired never within a test.
const LEASE: &str = "renew=1s,soft=40s,hard=50s,expiry=60s";
/// Clients that connect to new keys.
const CLIENTS: usize = 8;
/// Keys acquired in each part of the run.
const KEYS_PER_PART: usize = 120;

/// How much is done: little in CI, much under `make test-soak`.
struct Size {
    parts: usize,
    cuts: usize,
    starts: usize,
}

fn node_dir(dir: &Path, index: usize) -> PathBuf {
    dir.join(format!("node-{}", index + 1))
}

/// Runs a cluster under load with changes of leaders and a restart, writing everything to `journal`.
async fn run(dir: &Path, journal: &Path, size: &Size) -> Cluster {
    let mut builder = Cluster::builder().drones(0).lease(LEASE).controller_flag("--snapshot-every", "150");
    for index in 0..NODES {
        let data = node_dir(dir, index);
        fs::create_dir_all(&data).unwrap();
        let shim = Shim::new(&data, &dir.join("control"));
        let env = shim.journal(journal, u8::try_from(index + 1).unwrap()).env();
        builder = builder.controller_disk(index, &data, env);
    }
    let mut cluster = builder.start().await;
    let drones: Vec<_> = (0..2)
        .map(|n| AutoDrone::start(cluster.urls(), Identity::new(&cluster.name, &format!("dr-{n}"), "one")))
        .collect();
    wait_drones(&cluster.client(), drones.len()).await;

    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicUsize::new(0));
    let marks = Arc::new(Journal::append_to(journal));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let (http, urls, backend) = (cluster.http.clone(), cluster.urls(), cluster.backend());
            let (stop, acknowledged, marks) = (stop.clone(), acknowledged.clone(), marks.clone());
            tokio::spawn(async move {
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let key = format!("key-{client}-{n}");
                    let body = serde_json::to_vec(&backend.request(&key)).unwrap();
                    let url = format!("{}/ctrl/connect", urls[(client + n) % urls.len()]);
                    // Refused or without an answer: nothing was acknowledged, and the next key is tried.
                    if let Ok(answer) = http.send(Method::POST, &url, &[], Some(body)).await
                        && answer.status.is_success()
                    {
                        let answer: ConnectResponse = answer.read();
                        assert!(answer.spawned);
                        Journal::mark(&marks, &format!("{key} {}", answer.fencing_token));
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                }
            })
        })
        .collect();
    for part in 0..size.parts {
        let goal = acknowledged.load(Ordering::Relaxed) + KEYS_PER_PART;
        wait_until("keys are acquired", LONG, async || {
            let now = acknowledged.load(Ordering::Relaxed);
            if now >= goal { Ok(()) } else { Err(now) }
        })
        .await;
        let leader = cluster.leader().await;
        match part % 4 {
            0 => {
                let url = format!("{}/ctrl/cluster/transfer-leader", cluster.url(leader));
                // It may have lost leadership by itself meanwhile.
                let _ = cluster.http.send(Method::POST, &url, &[], None).await;
            }
            1 => {
                let follower = (leader + 1) % NODES;
                cluster.controllers[follower].terminate().await;
                cluster.restart_controller(follower);
                cluster.wait_controller(follower).await;
            }
            2 => {
                cluster.controllers[leader].signal(Signal::SIGSTOP);
                cluster.leader_other_than(leader).await;
                cluster.controllers[leader].signal(Signal::SIGCONT);
                cluster.wait_controller(leader).await;
            }
            _ => {}
        }
    }
    stop.store(true, Ordering::Relaxed);
    join_all(clients).await.into_iter().for_each(|client| client.unwrap());
    drop(drones);
    // Stopped by SIGTERM, not killed: a killed process may have written something that is not in the journal.
    for controller in &mut cluster.controllers {
        controller.signal(Signal::SIGTERM);
    }
    for controller in &mut cluster.controllers {
        assert!(controller.wait(LONG).await.success(), "{}", controller.log());
    }
    cluster
}

/// What is in the files of a node, but those that are not read back.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let is_read = |file: &PathBuf| !file.file_name().unwrap().to_string_lossy().starts_with("LOG");
    let read = |file: PathBuf| (file.clone(), fs::read(dir.join(file)).unwrap());
    files_below(dir).into_iter().filter(is_read).map(read).collect()
}

/// The journal holds all that was done: replayed without loss it gives what is on the real disks. (RocksDB's LOG is written
/// by stdio, which the shim does not see, and no one reads it back.)
fn assert_complete(journal: &Journal, dir: &Path) {
    let mut disks = disks(journal);
    journal.records.iter().for_each(|record| take(&mut disks, record));
    for (index, disk) in disks.iter().enumerate() {
        let rebuilt = clean_tmpfs_dir("holdfast-rebuilt-");
        disk.rebuild(rebuilt.path(), Loss::Nothing, &mut StdRng::seed_from_u64(0));
        let (real, ours) = (contents(&node_dir(dir, index)), contents(rebuilt.path()));
        let names = |files: &BTreeMap<PathBuf, Vec<u8>>| files.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&ours), names(&real), "node {}", index + 1);
        for (name, content) in &real {
            assert!(ours[name] == *content, "node {}: {} differs", index + 1, name.display());
        }
    }
}

fn disks(journal: &Journal) -> Vec<Disk> {
    (0..NODES).map(|_| Disk::new(journal.bytes.clone())).collect()
}

fn take(disks: &mut [Disk], record: &holdfast_tests::power::Record) {
    if record.node > 0 {
        disks[usize::from(record.node) - 1].take(record);
    }
}

/// An acknowledged acquisition.
#[derive(Debug, Clone)]
struct Acknowledged {
    key: String,
    token: u64,
}

/// What was acknowledged to the clients before each record.
fn acknowledged(journal: &Journal) -> Vec<(usize, Acknowledged)> {
    let marks = journal.records.iter().enumerate().filter_map(|(at, record)| match &record.op {
        Op::Mark(text) => Some((at, text)),
        _ => None,
    });
    marks
        .map(|(at, text)| {
            let (key, token) = text.split_once(' ').unwrap();
            (at, Acknowledged { key: key.to_owned(), token: token.parse().unwrap() })
        })
        .collect()
}

/// Whether a replica has what was acknowledged, and the term of its entry if it is in the log.
fn holds(replica: &Inspected, wanted: &Acknowledged) -> (bool, u64) {
    let in_log = replica.acquisition(wanted.token).unwrap().filter(|(_, key)| key.name == wanted.key);
    let in_state = || {
        let key = replica.view().key(KeyName { namespace: "", name: &wanted.key }).unwrap();
        key.is_some_and(|key| key.token == FencingToken(wanted.token))
    };
    (in_log.is_some() || in_state(), in_log.map_or(0, |(term, _)| term))
}

/// Opens every node's directory below `dir` and checks that nothing acknowledged is lost.
fn check(dir: &Path, acknowledged: &[Acknowledged], what: &str) {
    let replicas: Vec<Inspected> = (0..NODES)
        .map(|index| {
            inspect::open(&node_dir(dir, index))
                .unwrap_or_else(|error| panic!("{what}: node {}: {error}", index + 1))
        })
        .collect();
    let ends: Vec<_> = replicas.iter().map(|replica| replica.ends().unwrap()).collect();
    for wanted in acknowledged {
        let found: Vec<_> = replicas.iter().map(|replica| holds(replica, wanted)).collect();
        let count = found.iter().filter(|(held, _)| *held).count();
        assert!(count * 2 > NODES, "{what}: {wanted:?} is on {found:?}, not on a quorum; {ends:?}");
        // Who acknowledged an entry of a term had voted in it, or followed its leader: that is not forgotten either.
        let term = found.iter().map(|(_, term)| *term).max().unwrap();
        let voted = ends.iter().filter(|ends| ends.vote_term >= term).count();
        assert!(voted * 2 > NODES, "{what}: the votes of term {term} are lost: {ends:?}");
    }
}

/// All held keys.
async fn tokens_by_key(cluster: &Cluster) -> BTreeMap<String, u64> {
    let mut held = BTreeMap::new();
    let mut cursor = String::new();
    loop {
        let url = format!("{}/ctrl/keys?limit=1000{cursor}", cluster.url(0));
        let page: KeyPage = cluster.http.get(&url).await.ok();
        held.extend(page.keys.into_iter().map(|key| (key.name.clone(), key.token)));
        let Some(next) = page.next_cursor else { break };
        cursor = format!("&cursor={next}");
    }
    held
}

/// Starts the real controllers from the directories below `dir`.
async fn start_and_check(cluster: &mut Cluster, dir: &Path, acknowledged: &[Acknowledged], what: &str) {
    for index in 0..NODES {
        cluster.controllers[index].set_flag("--data-dir", &node_dir(dir, index).display().to_string());
        cluster.controllers[index].clear_env();
        cluster.restart_controller(index);
    }
    // The power may have failed while the cluster was formed. Then the operator repeats that; else it is refused.
    cluster.form_again(LEASE).await;
    for index in 0..NODES {
        cluster.wait_controller(index).await;
    }
    let held = tokens_by_key(cluster).await;
    for wanted in acknowledged {
        assert_eq!(held.get(&wanted.key), Some(&wanted.token), "{what}: {wanted:?}");
    }
    let identity = Identity::new(&cluster.name, "dr-0", "two");
    let _drone = AutoDrone::start(cluster.urls(), identity);
    let new = wait_until("a new key is acquired", LONG, async || {
        let answer = cluster.http.connect(&cluster.url(1), &cluster.backend().request("new")).await;
        if answer.status.is_success() { Ok(answer.read::<ConnectResponse>()) } else { Err(answer) }
    })
    .await;
    let newest = acknowledged.iter().map(|held| held.token).max().unwrap_or(0);
    assert!(new.fencing_token > newest, "{what}: {new:?}");
    cluster.controllers.iter_mut().for_each(|controller| controller.kill9());
}

async fn power_loss(size: Size, seed: u64) {
    let dir = tempfile::Builder::new().prefix("power-").tempdir_in(target_tmp()).unwrap();
    let path = dir.path().canonicalize().unwrap();
    let in_memory = clean_tmpfs_dir("holdfast-journal-");
    let journal_path = in_memory.path().join("journal");
    let mut cluster = run(&path, &journal_path, &size).await;
    let journal = Journal::read(&journal_path);
    assert_complete(&journal, &path);
    let told = acknowledged(&journal);
    assert!(told.len() >= size.parts * KEYS_PER_PART);

    let mut rng = StdRng::seed_from_u64(seed);
    let mut cuts: Vec<usize> = (0..size.cuts).map(|_| rng.random_range(0..=journal.records.len())).collect();
    // Before the first acknowledgement the cluster is formed.
    let forming = told.first().map_or(journal.records.len(), |(at, _)| *at);
    cuts.extend((0..size.cuts / 10).map(|_| rng.random_range(0..=forming)));
    // A rename makes something current, so what it needs must be on the disk by then.
    let renames =
        journal.records.iter().enumerate().filter(|(_, record)| matches!(record.op, Op::Rename { .. }));
    let renames: Vec<usize> = renames.map(|(at, _)| at + 1).collect();
    cuts.extend((0..size.cuts / 10).map(|_| renames[rng.random_range(0..renames.len())]));
    cuts.sort_unstable();
    let early: Vec<usize> = (1..=size.starts).map(|n| forming * n / (size.starts + 1)).collect();
    let early: Vec<usize> = early.iter().map(|at| cuts.partition_point(|cut| cut < at)).collect();
    let start_every = size.cuts / size.starts;
    let mut disks = disks(&journal);
    let mut done = 0;
    let mut to_start = Vec::new();
    let all: Vec<Acknowledged> = told.iter().map(|(_, told)| told.clone()).collect();
    std::thread::scope(|scope| {
        let (todo, work) = mpsc::sync_channel::<(tempfile::TempDir, usize, String)>(4);
        let work = Arc::new(parking_lot::Mutex::new(work));
        let checkers: Vec<_> = (0..2)
            .map(|_| {
                let (work, all) = (work.clone(), &all);
                scope.spawn(move || {
                    loop {
                        let next = work.lock().recv();
                        let Ok((dir, told, what)) = next else { return };
                        check(dir.path(), &all[..told], &what);
                    }
                })
            })
            .collect();
        // So that sending fails, rather than waits, once no checker is left.
        drop(work);
        for (number, cut) in cuts.iter().enumerate() {
            journal.records[done..*cut].iter().for_each(|record| take(&mut disks, record));
            done = *cut;
            let told_before = told.partition_point(|(at, _)| at < cut);
            // All of them, or one of them, or any of them.
            let loses = |index: usize, which: usize, mask: u8| match which {
                0 => true,
                1 => index == usize::from(mask) % NODES,
                _ => mask & (1 << index) != 0,
            };
            let (which, mask) = (rng.random_range(0..3), rng.random());
            let what = format!(
                "seed {seed}, cut {number} at {cut} of {}, loss {which}/{mask}",
                journal.records.len()
            );
            let rebuilt = clean_tmpfs_dir("holdfast-cut-");
            for (index, disk) in disks.iter().enumerate() {
                let loss = if loses(index, which, mask) { Loss::Mixed } else { Loss::Nothing };
                disk.rebuild(&node_dir(rebuilt.path(), index), loss, &mut rng);
            }
            if number % start_every == start_every / 2 || early.contains(&number) {
                // Again, since the check changes what it opens.
                let kept = clean_tmpfs_dir("holdfast-start-");
                for index in 0..NODES {
                    copy_dir(&node_dir(rebuilt.path(), index), &node_dir(kept.path(), index));
                }
                to_start.push((kept, told_before, what.clone()));
            }
            if todo.send((rebuilt, told_before, what)).is_err() {
                break;
            }
        }
        drop(todo);
        checkers.into_iter().for_each(|checker| {
            if let Err(panic) = checker.join() {
                std::panic::resume_unwind(panic);
            }
        });
    });
    for (dir, told, what) in to_start {
        start_and_check(&mut cluster, dir.path(), &all[..told], &what).await;
    }
    println!("{} records, {} acknowledged, {} cuts", journal.records.len(), all.len(), cuts.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_the_power_fails() {
    power_loss(Size { parts: 3, cuts: 30, starts: 1 }, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundreds_of_power_failures_lose_nothing_acknowledged() {
    power_loss(Size { parts: 4, cuts: 300, starts: 3 }, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes long: make test-soak"]
async fn thousands_of_power_failures_lose_nothing_acknowledged() {
    power_loss(Size { parts: 16, cuts: 3_000, starts: 100 }, seed()).await;
}

/// A process that is killed may leave a rename without its sync. If the next one deleted the older snapshot or state, or purged
/// the log, a power loss could then take the only name of the newer one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_syncs_the_names_that_it_finds_before_it_deletes_any() {
    let dir = tempfile::tempdir_in(target_tmp()).unwrap();
    let (data, journal) = (node_dir(dir.path(), 0), dir.path().join("journal"));
    fs::create_dir_all(&data).unwrap();
    let env = Shim::new(&data, &dir.path().join("control")).journal(&journal, 1).env();
    let mut cluster =
        Cluster::builder().controllers(1).drones(0).controller_disk(0, &data, env).start().await;
    cluster.controllers[0].terminate().await;
    fs::remove_file(&journal).unwrap();
    let leftovers = [("snapshots", "arrived-9"), ("state", "db-9")];
    for (root, name) in leftovers {
        fs::create_dir(data.join(root).join(name)).unwrap();
    }
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    cluster.controllers[0].terminate().await;

    let ops: Vec<Op> = Journal::read(&journal).records.into_iter().map(|record| record.op).collect();
    for (root, name) in leftovers {
        let deleted =
            ops.iter().position(|op| *op == Op::RemoveDir { path: format!("{root}/{name}") }).unwrap();
        let is_sync = |op: &Op| matches!(op, Op::DirSyncEnd { path, .. } if path == root);
        assert!(ops[..deleted].iter().any(is_sync), "{root} was not synced");
    }
}

/// Cuts the power of all controllers at once, several times, while clients acquire keys and snapshots are
/// taken.
async fn cut_all_controllers(file_system: FileSystem) {
    const KEYS_PER_BOOT: usize = 60;
    if lacks_machines() {
        return;
    }
    let plan = Cluster::builder().drones(0).lease(LEASE).controller_flag("--snapshot-every", "150");
    let mut cluster = plan.controller_machines(file_system).start().await;
    let _drone = AutoDrone::start(cluster.urls(), Identity::new(&cluster.name, "dr-0", "one"));
    let acknowledged = Arc::new(parking_lot::Mutex::new(BTreeMap::new()));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let http = cluster.http.clone();
        let url = format!("{}/ctrl/connect", cluster.url(client % NODES));
        let backend = cluster.backend();
        let acknowledged = Arc::clone(&acknowledged);
        clients.spawn(async move {
            for number in 0..u64::MAX {
                let key = format!("key-{client}-{number}");
                let body = serde_json::to_vec(&backend.request(&key)).unwrap();
                match http.send(Method::POST, &url, &[], Some(body)).await {
                    Ok(response) if response.status.is_success() => {
                        acknowledged.lock().insert(key, response.read::<ConnectResponse>().fencing_token);
                    }
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        });
    }
    for cut in [PowerCut::Sudden, PowerCut::AfterCommit].repeat(2) {
        let goal = acknowledged.lock().len() + KEYS_PER_BOOT;
        wait_until("keys are acquired", LONG, async || {
            let count = acknowledged.lock().len();
            if count >= goal { Ok(()) } else { Err(count) }
        })
        .await;
        cluster.controllers.iter().for_each(|controller| controller.signal(Signal::SIGSTOP));
        cluster.controllers.iter_mut().for_each(|controller| controller.power_off(cut));
        let before = acknowledged.lock().clone();
        cluster.controllers.iter_mut().for_each(Process::start);
        cluster.wait_controllers().await;
        let held = tokens_by_key(&cluster).await;
        for (key, token) in &before {
            assert_eq!(held.get(key), Some(token), "{key} after {cut:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acquisition_is_lost_in_a_power_cut_of_all_controllers_on_ext4() {
    cut_all_controllers(FileSystem::Ext4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acquisition_is_lost_in_a_power_cut_of_all_controllers_on_xfs() {
    cut_all_controllers(FileSystem::Xfs).await;
}
