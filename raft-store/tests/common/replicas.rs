//! Clusters of replicas in one process, on real disks and sockets, and what their tests propose.

use crate::common;
use futures::StreamExt;
use holdfast_raft_store::{Answer, MemberChange, MemberChanged, MemberError, Store, StoreConfig};
use holdfast_state::backends::{Launch, Spawn};
use holdfast_state::drones::{FromDrone, HeartbeatItem, RegisterDrone, ReportStates, StateReport};
use holdfast_state::entry::{Holder, Outcome, Refusal};
use holdfast_state::log::{Command, Proposal};
use holdfast_state::starts::Acquire;
use holdfast_tls::PeerTls;
use holdfast_types::{BackendState, BackendStatus, DroneId, KeyConfig, Labels, LeaseConfig, Offer};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub const DEADLINE: Duration = Duration::from_secs(30);
/// For tests that neither renew their keys nor repeat their drone's heartbeat.
pub const LONG_LEASE: &str = "renew=1200s,soft=1500s,hard=1800s,expiry=2400s";
/// Acquisitions in flight.
const CONCURRENCY: usize = 128;

pub struct Cluster {
    pub dir: TempDir,
    /// Where each member listens.
    pub addrs: BTreeMap<u64, SocketAddr>,
    /// What its peers dial.
    pub dialled: BTreeMap<u64, SocketAddr>,
    pub stores: BTreeMap<u64, Store>,
    pub lease: LeaseConfig,
    pub terminated_keep_ms: u64,
    pub election_timeout_ms: u64,
    pub snapshot_every: u64,
    /// Certificates of the members that have some.
    pub certificates: BTreeMap<u64, PeerTls>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        common::no_raft_thread_waited_for_a_disk();
    }
}

impl Cluster {
    pub async fn start(snapshot_every: u64) -> Self {
        let mut this = Self::plan(snapshot_every);
        this.form().await;
        this
    }

    /// Three members that are not started yet, so that their settings can be changed.
    pub fn plan(snapshot_every: u64) -> Self {
        Self::plan_members(3, snapshot_every)
    }

    pub fn plan_members(members: u64, snapshot_every: u64) -> Self {
        let addrs: BTreeMap<u64, SocketAddr> = (1..=members).map(|id| (id, common::free_addr())).collect();
        let lease = LeaseConfig::default();
        Self {
            dir: TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            dialled: addrs.clone(),
            addrs,
            stores: BTreeMap::new(),
            lease,
            terminated_keep_ms: 3_600_000,
            election_timeout_ms: 1_000,
            snapshot_every,
            certificates: BTreeMap::new(),
        }
    }

    pub async fn form(&mut self) {
        let configs: Vec<StoreConfig> = self.addrs.keys().map(|id| self.config(*id)).collect();
        let dialled = self.dialled.values().map(SocketAddr::to_string).collect();
        for store in common::form(&configs, dialled, self.lease).await {
            self.stores.insert(store.id(), store);
        }
    }

    /// Adds new processes to the one member that runs; ids are their places.
    pub async fn add(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            let waiting = common::wait(&self.config(id)).await;
            assert_eq!(self.admit(id).await, id);
            let store = waiting.into_member().await.unwrap();
            self.stores.insert(id, store);
        }
    }

    /// Has the process that waits at the place `id` added, and gives the id that it gets.
    pub async fn admit(&self, id: u64) -> u64 {
        let any = self.stores.values().next().unwrap();
        change_members(any, MemberChange::Add { peer_addr: self.dialled[&id].to_string() }).await.unwrap().id
    }

    pub async fn open_all(&mut self) {
        for id in self.addrs.keys().copied().collect::<Vec<_>>() {
            self.open(id).await;
        }
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub fn config(&self, id: u64) -> StoreConfig {
        StoreConfig {
            terminated_keep_ms: self.terminated_keep_ms,
            snapshot_every: self.snapshot_every,
            peer_tls: self.certificates.get(&id).cloned(),
            ..common::config(self.dir.path(), id, self.addrs[&id], self.election_timeout_ms)
        }
    }

    pub async fn open(&mut self, id: u64) {
        let store = common::reopen(&self.config(id)).await;
        self.stores.insert(id, store);
    }

    pub async fn stop(&mut self, id: u64) {
        self.stores.remove(&id).unwrap().stop().await;
    }

    pub async fn stop_all(&mut self) {
        for id in self.stores.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    pub async fn leader(&self) -> u64 {
        let (_, any) = self.stores.iter().next().unwrap();
        let mut leader = any.leader();
        let stores = &self.stores;
        let found = leader.wait_for(|l| l.as_ref().is_some_and(|l| stores.contains_key(&l.id)));
        tokio::time::timeout(DEADLINE, found).await.unwrap().unwrap().as_ref().unwrap().id
    }

    pub fn store(&self, id: u64) -> &Store {
        &self.stores[&id]
    }

    /// All replicas have applied the same, and have the same running checksum where they published one.
    pub async fn agree(&self) {
        let index = self.store(self.leader().await).status().last_log;
        let mut published: BTreeMap<u64, u64> = BTreeMap::new();
        let mut seen = 0;
        for store in self.stores.values() {
            store.wait_applied(index, DEADLINE).await.unwrap();
            for (index, value) in store.local().view.progress().unwrap().published {
                let first = *published.entry(index).or_insert(value);
                assert_eq!(first, value, "replicas differ at {index}");
                seen += 1;
            }
        }
        assert!(seen > published.len(), "no index is published by two replicas");
    }
}

pub async fn propose(store: &Store, command: Command) -> Answer {
    store.propose(Proposal { command, idempotency: None }, DEADLINE).await.unwrap()
}

pub fn register(session: &str) -> Command {
    Command::RegisterDrone(RegisterDrone {
        cluster: "c".into(),
        name: "dr-a".into(),
        pool: String::new(),
        incarnation: "i1".into(),
        data_id: None,
        address: String::new(),
        session: session.into(),
        controller: 1,
        take_over: false,
        offer: Offer::default(),
        version: "0".into(),
        git_hash: "0".into(),
        ..RegisterDrone::default()
    })
}

pub async fn drone(store: &Store, session: &str) -> DroneId {
    let answer = propose(store, register(session)).await.outcome;
    let Outcome::Registered { drone_id } = answer else { panic!("not registered: {answer:?}") };
    beat(store, drone_id, session).await;
    drone_id
}

pub fn heartbeat(drone_id: DroneId, session: &str) -> Command {
    let beat =
        HeartbeatItem { drone_id, session: session.into(), local_time_ms: 1_000, clock_error_ppm: None };
    Command::Heartbeats(vec![beat])
}

pub async fn beat(store: &Store, drone_id: DroneId, session: &str) {
    propose(store, heartbeat(drone_id, session)).await;
}

pub fn acquire(name: &str, backend_id: &str, drone_id: DroneId, executable_bytes: usize) -> Command {
    Command::Acquire(Box::new(Acquire {
        key: KeyConfig { name: name.into(), ..KeyConfig::default() },
        spawn: Some(Spawn {
            backend_id: backend_id.into(),
            id_supplied: false,
            cluster: "c".into(),
            pool: String::new(),
            labels: Labels::new(),
            candidates: vec![drone_id],
            launch: Launch::from_json(format!("\"{}\"", "x".repeat(executable_bytes))),
            lifetime_limit_seconds: None,
            max_idle_seconds: None,
            static_token: None,
            secret_token: "x".into(),
            ..Spawn::default()
        }),
        ..Acquire::default()
    }))
}

/// Acquires a key. On a loaded machine the drone's last heartbeat can be too old, and is repeated.
pub async fn take(store: &Store, drone_id: DroneId, session: &str, command: Command) -> Holder {
    loop {
        match propose(store, command.clone()).await.outcome {
            Outcome::Acquired(holder) => return holder,
            Outcome::Refused(Refusal::NoDrone) => beat(store, drone_id, session).await,
            other => panic!("not acquired: {other:?}"),
        }
    }
}

/// Acquires `count` keys `{prefix}0`, `{prefix}1`, … for a drone whose heartbeat is kept fresh.
pub async fn hold(store: &Store, drone_id: DroneId, prefix: &str, count: usize, executable_bytes: usize) {
    let all = (0..count).map(|n| async move {
        let command =
            acquire(&format!("{prefix}{n}"), &format!("ba-{prefix}{n}"), drone_id, executable_bytes);
        take(store, drone_id, "s1", command).await;
    });
    futures::stream::iter(all).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await;
}

/// Reports backends as ended.
pub async fn end(store: &Store, drone_id: DroneId, backends: Vec<String>) {
    let ended = BackendState::Terminated {
        last_status: BackendStatus::Ready,
        termination: None,
        reason: None,
        exit_code: Some(0),
        signal: None,
        message: None,
    };
    for some in backends.chunks(1_000) {
        let report = |id: &String| StateReport { backend_id: id.clone(), state: ended.clone(), token: None };
        let reports = some.iter().map(report).collect();
        let reports = ReportStates { drone_id, session: "s1".into(), reports };
        propose(store, Command::Batch(vec![FromDrone::ReportStates(reports)])).await;
    }
}

/// Repeats an operator's request while it is refused as busy. The leader's own duties can cause that at any moment.
pub async fn retry_while_busy<T, F>(request: impl Fn() -> F) -> Result<T, MemberError>
where
    F: Future<Output = Result<T, MemberError>>,
{
    let end = Instant::now() + DEADLINE;
    loop {
        match request().await {
            Err(MemberError::Busy(_)) if Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(20)).await
            }
            other => return other,
        }
    }
}

pub async fn change_members(through: &Store, change: MemberChange) -> Result<MemberChanged, MemberError> {
    retry_while_busy(|| through.change_members(change.clone(), DEADLINE)).await
}
