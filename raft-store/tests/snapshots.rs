//! Large snapshots over links that break, and a log and a state that stay bounded.

use crate::backups::{options, save};
use crate::common;
use crate::common::replicas::{
    Cluster, DEADLINE, LONG_LEASE, acquire, change_members, drone, end, hold, propose, take,
};
use futures::StreamExt;
use holdfast_keys::{RenewKey, RenewOutcome};
use holdfast_raft_store::restore::restore;
use holdfast_raft_store::{MemberChange, Store, StoreConfig};
use holdfast_state::backends::BackendReads;
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_types::DroneId;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// In front of one member: passes everything on, and cuts each connection that has carried more than `cut_after` bytes to
/// the member.
struct Proxy {
    addr: SocketAddr,
    /// Bytes to the member on connections that were cut or have carried more than a small part of `cut_after`.
    large_bytes: Arc<AtomicU64>,
    cuts: Arc<AtomicU64>,
    cut_after: Arc<AtomicU64>,
}

impl Proxy {
    async fn start(to: SocketAddr) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let this = Self {
            addr,
            large_bytes: Arc::default(),
            cuts: Arc::default(),
            cut_after: Arc::new(AtomicU64::new(u64::MAX)),
        };
        let (bytes, cuts, cut_after) = (this.large_bytes.clone(), this.cuts.clone(), this.cut_after.clone());
        tokio::spawn(async move {
            while let Ok((inbound, _)) = listener.accept().await {
                let (bytes, cuts, cut_after) = (bytes.clone(), cuts.clone(), cut_after.clone());
                tokio::spawn(async move {
                    let Ok(outbound) = TcpStream::connect(to).await else { return };
                    let (mut from_peer, mut to_peer) = inbound.into_split();
                    let (mut from_member, mut to_member) = outbound.into_split();
                    let back =
                        tokio::spawn(async move { tokio::io::copy(&mut from_member, &mut to_peer).await });
                    let mut buffer = vec![0; 64 << 10];
                    let (mut carried, mut counted) = (0_u64, 0);
                    while let Ok(read) = from_peer.read(&mut buffer).await {
                        if read == 0 || to_member.write_all(&buffer[..read]).await.is_err() {
                            break;
                        }
                        carried += read as u64;
                        let limit = cut_after.load(Ordering::Relaxed);
                        if carried > limit / 4 {
                            bytes.fetch_add(carried - counted, Ordering::Relaxed);
                            counted = carried;
                        }
                        if carried > limit {
                            cuts.fetch_add(1, Ordering::Relaxed);
                            break;
                        }
                    }
                    back.abort();
                });
            }
        });
        this
    }
}

/// Renews without pause until told to stop; says how many entries that were.
fn keep_writing(store: Store, drone_id: DroneId, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<u64> {
    tokio::spawn(async move {
        let mut entries = 0;
        while !stop.load(Ordering::Relaxed) {
            let keys = (0..64).map(|n| RenewKey { id: format!("ba-k{n}"), token: None }).collect();
            let answer =
                propose(&store, Command::Batch(vec![FromDrone::Renew(Renew { drone_id, keys })])).await;
            let renewed = Outcome::Renewed(vec![RenewOutcome::Renewed; 64]);
            assert_eq!(answer.outcome, Outcome::Batch(vec![renewed]));
            entries += 1;
        }
        entries
    })
}

fn bytes_below(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => bytes_below(&entry.path()),
            Ok(meta) => meta.len(),
            // Deleted in between.
            Err(_) => 0,
        })
        .sum()
}

/// A member that lost its disk gets a snapshot of `keys` keys over a link that is cut again and again, while writes
/// continue.
async fn a_snapshot_arrives_over_a_link_that_keeps_breaking(
    keys: usize,
    executable_bytes: usize,
    cut_after: u64,
) {
    let snapshot_every = 2_000;
    let mut cluster = Cluster::plan(snapshot_every);
    let proxy = Proxy::start(cluster.addrs[&3]).await;
    cluster.dialled.insert(3, proxy.addr);
    // No one renews while a million keys are acquired.
    cluster.lease = LONG_LEASE.parse().unwrap();
    cluster.form().await;
    let drone_id = drone(cluster.store(1), "s1").await;
    if cluster.leader().await == 3 {
        assert!(cluster.store(3).transfer_leadership(None, DEADLINE).await);
    }
    cluster.stop(3).await;
    std::fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    let removal = MemberChange::Remove { id: 3 };
    change_members(cluster.store(1), removal).await.unwrap();
    let leader = cluster.leader().await;
    hold(cluster.store(leader), drone_id, "k", keys, executable_bytes).await;
    common::purged(cluster.store(leader), 1).await;

    proxy.cut_after.store(cut_after, Ordering::Relaxed);
    let stop = Arc::new(AtomicBool::new(false));
    let writer = keep_writing(cluster.store(leader).clone(), drone_id, stop.clone());
    let began = Instant::now();
    // The emptied one, under the id 4.
    let waiting = common::wait(&cluster.config(3)).await;
    cluster.admit(3).await;
    let added = waiting.into_member().await.unwrap();
    cluster.stores.insert(3, added);
    while proxy.cuts.load(Ordering::Relaxed) < 2 {
        assert!(began.elapsed() < DEADLINE, "no transfer has begun");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // What has arrived outlives its receiver's restart.
    cluster.stop(3).await;
    cluster.open(3).await;
    // Everything that was acknowledged by now, though the link breaks every few hundred milliseconds.
    let now = cluster.store(leader).status().applied;
    let timeout = Duration::from_secs(120 + keys as u64 / 2_000);
    cluster.store(3).wait_applied(now, timeout).await.unwrap();
    let took = began.elapsed();
    stop.store(true, Ordering::Relaxed);
    let entries = writer.await.unwrap();
    proxy.cut_after.store(u64::MAX, Ordering::Relaxed);
    cluster.agree().await;
    assert_eq!(cluster.store(3).local().view.progress().unwrap().keys_held, keys as u64);

    let (file, began) = (cluster.dir.path().join("backup"), Instant::now());
    let backup = save(cluster.store(3), &file).await;
    let (saved, began) = (began.elapsed(), Instant::now());
    restore(&options(&file, &Cluster::plan(1))).await.unwrap();
    println!("backup of {} MiB saved in {saved:?}, restored in {:?}", backup.bytes >> 20, began.elapsed());
    let snapshot = bytes_below(&cluster.data_dir(3).join("snapshots"));
    let (cuts, carried) = (proxy.cuts.load(Ordering::Relaxed), proxy.large_bytes.load(Ordering::Relaxed));
    println!(
        "{keys} keys, snapshot of {} MiB over {cuts} breaks ({} MiB carried) in {took:?}; {entries} entries meanwhile",
        snapshot >> 20,
        carried >> 20
    );
    assert!(cuts >= 3, "the link broke {cuts} times");
    assert!(cluster.store(3).status().snapshot > 0, "it came by a snapshot");
    let names: Vec<_> = std::fs::read_dir(cluster.data_dir(3).join("snapshots"))
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    let left = |name: &str| name.starts_with("incoming-") || name.starts_with("arrived-");
    assert!(!names.iter().any(|name| left(&name.to_string_lossy())), "{names:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_over_connections_that_carry_only_parts_of_it() {
    a_snapshot_arrives_over_a_link_that_keeps_breaking(5_000, 4_096, 4 << 20).await;
}

/// Entries in a member's log.
fn log_entries(store: &Store) -> u64 {
    (store.status().last_log + 1).saturating_sub(store.log_begins_at())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_stays_bounded_while_a_member_is_away() {
    let snapshot_every = 500;
    let mut cluster = Cluster::start(snapshot_every).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    hold(cluster.store(leader), drone_id, "k", 64, 10).await;
    let away = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    // It is followed entry by entry when it goes.
    cluster.store(away).wait_applied(cluster.store(leader).status().applied, DEADLINE).await.unwrap();
    cluster.stop(away).await;
    let renew = || {
        let keys = vec![RenewKey { id: "ba-k0".into(), token: None }];
        propose(cluster.store(leader), Command::Batch(vec![FromDrone::Renew(Renew { drone_id, keys })]))
    };
    // Kept beside a snapshot, written since, and too few for a purge. How many more are written while a snapshot is made depends
    // on the machine, so the test waits for it.
    let bound = snapshot_every / 2 + snapshot_every + 256;
    for _ in 0..5 {
        futures::stream::iter((0..2_000).map(|_| renew())).buffer_unordered(64).collect::<Vec<_>>().await;
        for store in cluster.stores.values() {
            common::eventually(|| log_entries(store), |entries| *entries <= bound).await;
        }
    }
    cluster.open(away).await;
    cluster.agree().await;
    assert!(cluster.store(away).status().snapshot > 0, "what it lacked is in a snapshot only");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_does_not_fit_above_the_reserve_is_refused() {
    let mut cluster = Cluster::start(64).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    let away = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    cluster.stop(away).await;
    let lacks = cluster.store(leader).status().last_log + 1;
    hold(cluster.store(leader), drone_id, "k", 400, 10).await;
    for store in cluster.stores.values() {
        common::purged(store, lacks).await;
    }
    // Left by a transfer that broke.
    let snapshots = cluster.data_dir(away).join("snapshots");
    std::fs::create_dir_all(snapshots.join(format!("incoming-{leader}"))).unwrap();
    let config = StoreConfig { disk_reserve_bytes: u64::MAX / 2, ..cluster.config(away) };
    let full = common::reopen(&config).await;
    // Only the leader knows, and another member may lead by now.
    let problem = || {
        let statuses = cluster.stores.values().map(Store::status);
        let members = statuses.filter(|status| status.is_leader).flat_map(|status| status.members);
        members.filter(|member| member.id == away).find_map(|member| member.problem)
    };
    let refused = |problem: &Option<String>| {
        problem.as_ref().is_some_and(|problem| problem.contains("more bytes do not fit"))
    };
    common::eventually(problem, refused).await;
    let names: Vec<_> = std::fs::read_dir(snapshots).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(!names.iter().any(|name| name.to_string_lossy().starts_with("incoming-")), "{names:?}");
    full.stop().await;
    drop(full);
    cluster.open(away).await;
    cluster.agree().await;
    for store in cluster.stores.values() {
        let problems = || store.status().members.into_iter().filter_map(|member| member.problem);
        common::eventually(|| problems().collect::<Vec<_>>(), Vec::is_empty).await;
    }
    cluster.stop_all().await;
}

/// Many backends that ended at one time are deleted at one time, not a few hundred at each look of the leader.
#[tokio::test(flavor = "multi_thread")]
async fn ended_backends_are_deleted_faster_than_they_can_come() {
    const COUNT: usize = 10_000;
    let mut cluster = Cluster::plan_members(1, 100_000);
    cluster.lease = LONG_LEASE.parse().unwrap();
    cluster.terminated_keep_ms = 1_000;
    cluster.form().await;
    let leader = cluster.leader().await;
    let store = cluster.store(leader);
    let drone_id = drone(store, "s1").await;
    hold(store, drone_id, "k", COUNT, 10).await;
    end(store, drone_id, (0..COUNT).map(|n| format!("ba-k{n}")).collect()).await;
    let known = || store.local().view.backends("", None, 1).unwrap().0.len();
    assert_eq!(known(), 1);
    let began = Instant::now();
    while known() > 0 {
        assert!(began.elapsed() < DEADLINE, "they stay");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // One entry a look would take four seconds.
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    cluster.stop_all().await;
}

/// How much of a long test is done: `HOLDFAST_SOAK_…` or all of it.
fn soak(what: &str, all: u64) -> u64 {
    std::env::var(format!("HOLDFAST_SOAK_{what}")).map_or(all, |given| given.parse().unwrap())
}

/// Most memory this process has used, in MiB.
fn peak_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make test-soak"]
async fn a_million_keys_reach_a_member_over_a_link_that_keeps_breaking() {
    let keys = soak("KEYS", 1_000_000);
    a_snapshot_arrives_over_a_link_that_keeps_breaking(usize::try_from(keys).unwrap(), 10, keys * 48).await;
    println!("most memory of all three members together: {} MiB", peak_mib());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make test-soak"]
async fn the_files_of_the_log_stay_bounded_under_minutes_of_writes() {
    /// Bytes of one entry, about.
    const ENTRY_BYTES: usize = 64 << 10;
    let mut cluster = Cluster::plan(2_000);
    // No one renews the key.
    cluster.lease = LONG_LEASE.parse().unwrap();
    cluster.form().await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    take(cluster.store(leader), drone_id, "s1", acquire("k", "ba-k", drone_id, 10)).await;
    // Long to write down, and changes nothing: the key is held with another tag.
    let Command::Acquire(mut long) = acquire("k", "ba-other", drone_id, ENTRY_BYTES) else { unreachable!() };
    long.key.tag = "other".into();
    let began = Instant::now();
    let (mut entries, mut most) = (0_u64, 0);
    while began.elapsed() < Duration::from_secs(soak("SECONDS", 150)) {
        let batch = (0..500).map(|_| propose(cluster.store(leader), Command::Acquire(long.clone())));
        let answers = futures::stream::iter(batch).buffer_unordered(16).collect::<Vec<_>>().await;
        assert!(answers.iter().all(|a| matches!(a.outcome, Outcome::Refused(Refusal::TagMismatch { .. }))));
        entries += 500;
        most = bytes_below(&cluster.data_dir(leader).join("log")).max(most);
    }
    let written = entries * ENTRY_BYTES as u64;
    println!(
        "{entries} entries, {} MiB written to the log; its files were {} MiB at most, {} entries left",
        written >> 20,
        most >> 20,
        log_entries(cluster.store(leader))
    );
    assert!(most < 2 << 30, "the log's files reached {} MiB", most >> 20);
    cluster.stop_all().await;
}

/// The log is put back to a copy, as if its last entries had been applied and not synced before a crash. It then begins after the
/// state, and so after the snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_state_was_ahead_of_its_log_brings_others_up_to_date() {
    let mut cluster = Cluster::plan_members(1, 100);
    cluster.form().await;
    let tick = async |store: &Store, count: usize| {
        for _ in 0..count {
            propose(store, Command::Tick).await;
        }
    };
    tick(cluster.store(1), 110).await;
    common::eventually(|| cluster.store(1).status().snapshot, |index| *index > 0).await;
    let (log, copy) = (cluster.data_dir(1).join("log"), cluster.dir.path().join("copy"));
    assert!(std::process::Command::new("cp").arg("-r").args([&log, &copy]).status().unwrap().success());
    tick(cluster.store(1), 10).await;
    let applied = cluster.store(1).status().applied;
    cluster.stop(1).await;
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::rename(&copy, &log).unwrap();

    cluster.snapshot_every = 1_000_000;
    cluster.open(1).await;
    common::purged(cluster.store(1), applied).await;
    let addr = common::free_addr();
    cluster.addrs.insert(2, addr);
    cluster.dialled.insert(2, addr);
    cluster.add([2]).await;
    cluster.store(2).wait_applied(applied + 1, DEADLINE).await.unwrap();
    cluster.stop_all().await;
}

/// What a crash during an install leaves: a snapshot beside a log that ends before it, but in a later term. One member lives
/// through two histories to make them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_replaces_a_shorter_log_of_a_later_term_by_the_snapshot() {
    let mut cluster = Cluster::plan_members(1, 100);
    cluster.form().await;
    cluster.stop(1).await;
    let (data, copy) = (cluster.data_dir(1), cluster.dir.path().join("copy"));
    let first_state = cluster.dir.path().join("state");
    for (from, to) in [(&data, &copy), (&data.join("state"), &first_state)] {
        assert!(std::process::Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
    }
    let mut live = async |ticks: usize| {
        cluster.open(1).await;
        for _ in 0..ticks {
            propose(cluster.store(1), Command::Tick).await;
        }
        let is_built = |index: &u64| ticks < 100 || *index > 0;
        let snapshot = common::eventually(|| cluster.store(1).status().snapshot, is_built).await;
        cluster.stop(1).await;
        snapshot
    };
    let snapshot = live(110).await;
    let longer = data.with_extension("longer");
    std::fs::rename(&data, &longer).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    // Each start begins a term.
    for _ in 0..3 {
        live(1).await;
    }
    // As if these entries had never been committed, and a leader had sent the snapshot.
    std::fs::remove_dir_all(data.join("state")).unwrap();
    std::fs::rename(first_state, data.join("state")).unwrap();
    let log = rocksdb::DB::open_cf(&Default::default(), data.join("log"), ["log", "meta"]).unwrap();
    log.delete_cf(log.cf_handle("meta").unwrap(), "committed").unwrap();
    drop(log);
    std::fs::rename(longer.join("snapshots"), data.join("snapshots")).unwrap();

    cluster.open(1).await;
    assert_eq!(cluster.store(1).log_begins_at(), snapshot + 1);
    cluster.store(1).wait_applied(snapshot + 1, DEADLINE).await.unwrap();
    cluster.stop_all().await;
}
