//! Holdfast: three controllers with their default settings and the lease [`LEASE`], and simulated drones on their sockets.
//!
//! What is measured:
//!
//! - *acquire*: `POST /ctrl/connect` to a free key, with one request in flight for each client. Meanwhile the drones
//!   answer each spawn with one report of four states, which is written, replicated and synced too. Each drone also renews all
//!   its keys in the window.
//! - *lookup*: `POST /ctrl/connect` to a held key, which is a linearizable read. The drones renew as for *acquire*.
//! - *lookup_template*: the same by template, with an access token of the role `connect`.
//! - *lock*: `POST /ctrl/key/acquire` of a free key, with the headers that the clients send. No backend is started.
//! - *long_lock*: the same, and each client renews all its locks by `POST /ctrl/key/renew-round`.
//! - *empty_write*: `POST /ctrl/key/release` of a free key: a request and a log entry that change no key. This is the limit for
//!   any write.
//! - *renew*: a frame for one key (`RenewKey`). Each client is the session of a drone, with one frame in flight.
//! - *renew_batched*: a frame for all keys of a drone (`RenewKeys`), with one frame in flight for each drone. An operation is
//!   one key; a time is that of a frame.
//! - *renew_lock*: `POST /ctrl/key/renew` of one held lock after another.
//!
//! *acquire*, *lookup*, *lookup_template* and *lock* are also measured through one Rust client that all tasks share.
//!
//! Every renewal is part of an entry that a quorum has synced. Clients and drones connect to the leader by default, as
//! `holdfast-client` and the real drone do.

pub mod connects;
pub mod fleet;
pub mod hosted;
pub mod http;
pub mod long_locks;

use crate::load::Client;
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use crate::usage::Servers;
use holdfast_api::http::{CLUSTER_HEADER, MANAGED_HEADER};
use holdfast_api::lock::AcquireLock;
use holdfast_tests::harness;
use holdfast_tests::sim_drone::{Behaviour, Identity, LeanDrone as Drone};
use http::HttpClient;
use serde::Deserialize;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::JoinHandle;

/// The lease of the published figures. It renews a third as often as a new cluster's.
pub const LEASE: &str = "renew=30s,soft=40s,hard=50s,expiry=60s";
/// Clients that acquire the keys before renewals are measured.
const FILLERS: usize = 64;
/// Longest time until a new drone takes a backend.
const READY_MAX: Duration = Duration::from_secs(20);

/// A running cluster.
pub struct Cluster {
    /// The processes.
    pub inner: harness::Cluster,
    /// Addresses of the controllers.
    pub addrs: Vec<SocketAddr>,
    /// Index of the leader that the clients connect to.
    pub leader: usize,
    /// The id by which clients name the cluster in each request.
    id: String,
}

fn builder(election_timeout: Option<&str>) -> harness::ClusterBuilder {
    harness::Cluster::builder().drones(0).lease(LEASE).election_timeout(election_timeout.unwrap_or_default())
}

/// Returns the body of a connect to `key`.
pub fn connect_body(cluster: &str, pool: &str, key: &str) -> String {
    format!(
        r#"{{"key":{{"name":"{key}"}},"spawn_config":{{"cluster":"{cluster}","pool":"{pool}","executable":{{"command":["true"]}}}}}}"#
    )
}

/// The part of an answer that the benchmark reads.
#[derive(Debug, Deserialize)]
pub struct Connected {
    /// Whether the key was free.
    pub spawned: bool,
}

/// Connects to a key that must be free.
pub async fn connect(http: &mut HttpClient, body: &str) -> Result<()> {
    let (status, answer) = http.post("/ctrl/connect", body).await?;
    if status != 200 {
        return problem(format!("connect: {status}: {}", String::from_utf8_lossy(answer)));
    }
    let connected: Connected = serde_json::from_slice(answer).during("an answer to connect")?;
    if !connected.spawned {
        return problem(format!("a key was held: {body}"));
    }
    Ok(())
}

impl Cluster {
    /// Starts three controllers.
    pub async fn start(election_timeout: Option<&str>) -> Result<Self> {
        Self::form(builder(election_timeout)).await
    }

    /// As [`Self::start`], but every request needs an access token.
    pub async fn start_with_tokens(election_timeout: Option<&str>) -> Result<Self> {
        Self::form(builder(election_timeout).tokens()).await
    }

    async fn form(builder: harness::ClusterBuilder) -> Result<Self> {
        let inner = builder.start().await;
        let addrs = inner
            .urls()
            .iter()
            .map(|url| url.trim_start_matches("http://").parse().during(url))
            .collect::<Result<_>>()?;
        let leader = inner.leader().await;
        let id = inner.info().await.cluster_id.during("the cluster has no id")?;
        Ok(Self { inner, addrs, leader, id })
    }

    /// Returns the process ids of the controllers.
    pub fn pids(&self) -> Vec<u32> {
        self.inner.controllers.iter().filter_map(harness::Process::pid).collect()
    }

    /// Returns the controllers.
    pub fn servers(&self) -> Servers {
        Servers::new(self.pids(), &self.inner.dir())
    }

    /// Returns the address that client number `client` connects to.
    pub fn addr(&self, client: usize, place: NodeChoice) -> SocketAddr {
        self.addrs[place.node(client, self.leader, self.addrs.len())]
    }

    /// Opens the connection of client number `client`, with the headers that the Rust client sends in every request.
    async fn open(&self, client: usize, place: NodeChoice, access_token: Option<&str>) -> Result<HttpClient> {
        let mut http = HttpClient::open(self.addr(client, place)).await?;
        http.add_header(CLUSTER_HEADER, &self.id);
        http.add_header("accept", "*/*");
        if let Some(token) = access_token {
            http.add_header("authorization", &format!("Bearer {token}"));
        }
        Ok(http)
    }

    /// Opens the connection of a client whose program releases its locks by itself, as `hold` and `Lease` do.
    async fn open_for_locks(&self, client: usize, place: NodeChoice) -> Result<HttpClient> {
        let mut http = self.open(client, place, None).await?;
        http.add_header(MANAGED_HEADER, "true");
        Ok(http)
    }

    /// Returns a Rust client with the default options. It knows all controllers, and begins with the leader.
    fn rust_client(&self, access_token: Option<&str>) -> Result<holdfast_client::Client> {
        let user = access_token.map(|token| format!("{token}@")).unwrap_or_default();
        let mut urls: Vec<_> = self.addrs.iter().map(|addr| format!("http://{user}{addr}")).collect();
        urls.rotate_left(self.leader);
        holdfast_client::Client::new(urls).during("the Rust client")
    }

    fn identity(&self, drone: usize) -> Identity {
        let token = self.inner.token.clone().unwrap_or_default();
        Identity { token, ..Identity::new(&self.inner.name, &format!("dr-{drone}"), "bench") }
    }

    /// Opens the sessions of `count` drones. `pool` names the pool of each.
    pub async fn drones(
        &self,
        count: usize,
        place: NodeChoice,
        pool: impl Fn(usize) -> String,
    ) -> Result<Vec<Drone>> {
        let mut drones = Vec::with_capacity(count);
        for at in 0..count {
            let identity = Identity { pool: pool(at), ..self.identity(at) };
            let url = format!("http://{}", self.addr(at, place));
            drones.push(Drone::connect(&url, &identity, &mut Behaviour::default()).await?);
        }
        Ok(drones)
    }

    /// Waits until a drone of `pool` takes a backend, for which its first heartbeat must have been recorded.
    pub async fn wait_ready(&self, pool: &str, place: NodeChoice) -> Result<()> {
        let mut http = self.open(0, place, self.inner.token.as_deref()).await?;
        let end = Instant::now() + READY_MAX;
        for number in 0.. {
            let body = connect_body(&self.inner.name, pool, &format!("ready-{pool}-{number}"));
            match connect(&mut http, &body).await {
                Ok(()) => break,
                Err(problem) if Instant::now() > end => return Err(problem),
                // The controller has waited for a drone before it answered.
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns clients that send that request.
    pub async fn lockers(
        &self,
        count: usize,
        place: NodeChoice,
        request: LockRequest,
    ) -> Result<Vec<Locker>> {
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let http = self.open_for_locks(client, place).await?;
            clients.push(Locker { http, request, client, number: 0 });
        }
        Ok(clients)
    }

    /// Returns tasks that acquire locks through one Rust client.
    pub fn lock_tasks(&self, count: usize) -> Result<Vec<LockTask>> {
        let client = self.rust_client(None)?;
        Ok((0..count).map(|task| LockTask { client: client.clone(), task, number: 0 }).collect())
    }

    /// Returns `count` drones that hold `keys` keys each.
    pub async fn holders(&self, count: usize, keys: usize, place: NodeChoice) -> Result<Vec<Drone>> {
        let pool = |at: usize| format!("p{at}");
        let working: Vec<Working> =
            self.drones(count, place, pool).await?.into_iter().map(Working::start).collect();
        for at in 0..count {
            self.wait_ready(&pool(at), place).await?;
        }
        let mut fillers = Vec::new();
        for filler in 0..FILLERS.min(count * keys) {
            let mut http = HttpClient::open(self.addr(filler, place)).await?;
            // Each drone has got one key while it was waited for.
            let bodies: Vec<String> = (filler..count * (keys - 1))
                .step_by(FILLERS)
                .map(|number| connect_body(&self.inner.name, &pool(number % count), &format!("key-{number}")))
                .collect();
            fillers.push(tokio::spawn(async move {
                for body in &bodies {
                    connect(&mut http, body).await?;
                }
                Ok::<_, crate::problem::Problem>(())
            }));
        }
        for filler in fillers {
            filler.await.during("a filler")??;
        }
        Working::stop_all(working, keys).await
    }
}

/// A drone that runs in a task until it is asked to return.
pub struct Working {
    task: JoinHandle<Result<Drone>>,
    stop: oneshot::Sender<usize>,
}

impl Working {
    /// Starts the task.
    pub fn start(mut drone: Drone) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut until = None;
            loop {
                // A turn must not be cancelled. It ends with the next heartbeat at the latest.
                drone.turn(None).await?;
                match stopped.try_recv() {
                    Ok(keys) => until = Some(keys),
                    Err(TryRecvError::Empty) => {}
                    Err(TryRecvError::Closed) if until.is_none() => {
                        return problem("a drone was dropped while it ran");
                    }
                    Err(TryRecvError::Closed) => {}
                }
                if until.is_some_and(|keys| drone.held.len() >= keys) && !drone.has_reports_open() {
                    return Ok(drone);
                }
            }
        });
        Self { task, stop }
    }

    /// Returns the drones once each holds `keys` keys and all its reports are acknowledged.
    pub async fn stop_all(working: Vec<Self>, keys: usize) -> Result<Vec<Drone>> {
        let mut tasks = Vec::with_capacity(working.len());
        for Self { task, stop } in working {
            // Fails only if the drone has failed, and then its task returns the error.
            let _ = stop.send(keys);
            tasks.push(task);
        }
        let mut drones = Vec::with_capacity(tasks.len());
        for task in tasks {
            drones.push(task.await.during("a drone")??);
        }
        Ok(drones)
    }
}

/// What a [`Locker`] asks for.
#[derive(Debug, Clone, Copy)]
pub enum LockRequest {
    Acquire,
    Release,
}

/// Sends a program's request for one free key after another.
pub struct Locker {
    http: HttpClient,
    request: LockRequest,
    client: usize,
    number: u64,
}

impl Client for Locker {
    async fn once(&mut self) -> Result<u64> {
        self.number += 1;
        let (path, field, headers) = match self.request {
            LockRequest::Acquire => ("/ctrl/key/acquire", r#""holder":"bench""#, http::lock_headers()),
            LockRequest::Release => ("/ctrl/key/release", r#""token":1"#, String::new()),
        };
        let body = format!(r#"{{"name":"load-{}-{}",{field}}}"#, self.client, self.number);
        match self.http.post_with(path, &headers, &body).await? {
            (200, _) => Ok(1),
            (status, answer) => problem(format!("{path}: {status}: {}", String::from_utf8_lossy(answer))),
        }
    }
}

/// Acquires one free key after another through the Rust client.
pub struct LockTask {
    client: holdfast_client::Client,
    task: usize,
    number: u64,
}

impl Client for LockTask {
    async fn once(&mut self) -> Result<u64> {
        self.number += 1;
        let name = format!("load-{}-{}", self.task, self.number);
        let request = AcquireLock { name, holder: "bench".to_owned(), ..AcquireLock::default() };
        self.client.acquire_lock(&request).await.during("acquiring a lock")?;
        Ok(1)
    }
}

/// Renews one key after another, each in its own frame.
pub struct Renewer {
    drone: Drone,
    keys: Vec<(String, u64)>,
    at: usize,
}

impl Renewer {
    /// Takes a drone and `keys` of its keys.
    pub fn new(drone: Drone, keys: usize) -> Self {
        let mut all = drone.keys();
        all.truncate(keys);
        Self { drone, keys: all, at: 0 }
    }
}

async fn answered(drone: &mut Drone, keys: u64) -> Result<u64> {
    let mut granted = 0;
    while granted < keys {
        granted += drone.turn(None).await?;
        if drone.counts.refused > 0 {
            return problem(format!("renewals were refused: {:?}", drone.counts));
        }
    }
    Ok(granted)
}

impl Client for Renewer {
    async fn once(&mut self) -> Result<u64> {
        let (backend, token) = self.keys.get(self.at).during("no key to renew")?;
        self.drone.ask_one(backend, *token).await?;
        self.at = (self.at + 1) % self.keys.len();
        answered(&mut self.drone, 1).await
    }
}

/// Renews all keys of a drone in one frame.
pub struct BatchRenewer {
    drone: Drone,
    keys: Vec<(String, u64)>,
}

impl BatchRenewer {
    /// Takes a drone and at most `keys` of its keys.
    pub fn new(drone: Drone, keys: usize) -> Self {
        let mut all = drone.keys();
        all.truncate(keys);
        Self { drone, keys: all }
    }
}

impl Client for BatchRenewer {
    async fn once(&mut self) -> Result<u64> {
        self.drone.ask_many(&self.keys).await?;
        answered(&mut self.drone, self.keys.len() as u64).await
    }
}
