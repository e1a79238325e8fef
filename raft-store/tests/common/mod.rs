//! Forming clusters of replicas in one process.

pub mod replicas;

use holdfast_raft_store::{InitRequest, Opened, Store, StoreConfig, Waiting};
use holdfast_types::LeaseConfig;
use std::fmt::Debug;
use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::path::Path;
use std::time::{Duration, Instant};

/// A free address, which no other test gets while this process lives. Its port is below those that the kernel gives to outgoing
/// connections, of which one could take it before it is listened on.
pub fn free_addr() -> SocketAddr {
    // The kernel gives an abstract socket's name to one process, and frees it when that ends.
    let claim =
        |port| UnixDatagram::bind_addr(&UnixAddr::from_abstract_name(format!("holdfast-test-port-{port}"))?);
    let free = (0..8_000).find_map(|tried| {
        // Not the ports of the test before, whose connections may linger.
        let port = u16::try_from(2_000 + (std::process::id() * 32 + tried) % 8_000).unwrap();
        std::mem::forget(claim(port).ok()?);
        TcpListener::bind(("127.0.0.1", port)).ok()?.local_addr().ok()
    });
    free.unwrap()
}

/// Looks until it sees what is wanted, and returns that. What another task updates comes late on a loaded machine.
pub async fn eventually<T: Debug>(mut look: impl FnMut() -> T, wanted: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        let seen = look();
        if wanted(&seen) {
            return seen;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "it stays at {seen:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the log of this member no longer holds the entry at `index`: as a leader, it must send a snapshot to a member
/// that lacks the entry. Snapshots, after which the log is purged, are built in the background.
pub async fn purged(store: &Store, index: u64) {
    eventually(|| store.log_begins_at(), |begins_at| *begins_at > index).await;
}

/// Checks, at the end of a test that has not failed, that nothing on a raft thread may have waited for a disk.
pub fn no_raft_thread_waited_for_a_disk() {
    if !std::thread::panicking() {
        assert_eq!(holdfast_raft_store::disk_waits(), Default::default());
    }
}

/// The settings of member `id`, whose data directory is below `dir`.
pub fn config(dir: &Path, id: u64, peer_listen: SocketAddr, election_timeout_ms: u64) -> StoreConfig {
    StoreConfig {
        advertise_url: format!("http://controller-{id}"),
        key_events_kept: 1_000,
        election_timeout_ms,
        ..StoreConfig::new(dir.join(id.to_string()), peer_listen)
    }
}

/// Opens a directory that has no name yet.
pub async fn wait(config: &StoreConfig) -> Waiting {
    match Store::open(config.clone()).await.unwrap() {
        Opened::Waiting(waiting) => waiting,
        Opened::Member(store) => panic!("{config:?} is member {} already", store.id()),
    }
}

/// Opens the directory of a member.
pub async fn reopen(config: &StoreConfig) -> Store {
    match Store::open(config.clone()).await.unwrap() {
        Opened::Member(store) => store,
        Opened::Waiting(waiting) => panic!("{config:?}: {}", waiting.reason()),
    }
}

/// Forms a cluster of new directories; peers reach each at its address in `dialled`. Ids are 1..n in this order.
pub async fn form(configs: &[StoreConfig], dialled: Vec<String>, lease: LeaseConfig) -> Vec<Store> {
    let mut all = Vec::new();
    for config in configs {
        all.push(wait(config).await);
    }
    let request = InitRequest { lease, ..InitRequest::new(dialled) };
    all[0].init(&request).await.unwrap();
    let mut stores = Vec::new();
    for waiting in all {
        stores.push(waiting.into_member().await.unwrap());
    }
    stores
}
