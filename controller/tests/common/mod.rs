//! A controller of one member and a drone that a test plays by hand.
//!
//! The sockets are [`Frames`] of the simulated drones. Messages are literal JSON, so that a change of the API's types cannot
//! change the contract unnoticed.

pub mod openapi;

use holdfast_api::LeaseConfig;
use holdfast_controller::config::{Access, Settings};
use holdfast_controller::serve::serve_on;
use holdfast_controller::tls::Tls;
use holdfast_raft_store::{InitRequest, Opened, Store, StoreConfig, Waiting};
use holdfast_state::backends::{ActionReads, DroneReads};
use holdfast_tests::harness::PortBlock;
use holdfast_tests::sim_drone::{Frames, SimError};
use parking_lot::Mutex;
use reqwest::{Method, Response, StatusCode};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::Message;

/// The cluster of every test.
pub const CLUSTER: &str = "127.0.0.1:9090";
/// Long enough that no key expires during a test.
pub const LEASE: &str = "renew=60s,soft=70s,hard=80s,expiry=100s";
/// The first access token of a cluster that has some.
pub const ADMIN: &str = "the-first-access-token-of-all-tests";
/// How many changes of keys every test's cluster keeps for watches.
pub const KEY_EVENTS_KEPT: u32 = 100;
/// Access tokens are asked for.
pub const TOKENS: Access = Access::Tokens { bootstrap_file: None };
/// What a test drone's clock shows at first.
pub const LOCAL_TIME_MS: i64 = 1_000_000;
/// Longest that anything is waited for.
const WAIT_MAX: Duration = Duration::from_secs(30);

pub fn process() -> Value {
    json!({"cluster": CLUSTER, "executable": {"command": ["true"]}})
}

pub fn ready() -> Value {
    json!({"status": "ready", "address": "127.0.0.1:4000"})
}

pub async fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let end = tokio::time::Instant::now() + WAIT_MAX;
    while !done() {
        assert!(tokio::time::Instant::now() < end, "in vain: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A free address, which no other test gets while this process lives.
pub fn free_addr() -> SocketAddr {
    let mut block = PortBlock::take();
    let address = block.give();
    std::mem::forget(block);
    address
}

#[derive(Clone)]
pub struct Server {
    pub url: String,
    pub addr: SocketAddr,
    pub store: Store,
    pub lease: LeaseConfig,
    client: reqwest::Client,
    running: Arc<Mutex<Option<Running>>>,
}

struct Running {
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
    settings: Settings,
    dir: tempfile::TempDir,
}

impl Server {
    /// A cluster of one.
    pub async fn start() -> Self {
        Self::start_with_lease(LEASE).await
    }

    /// A cluster of one that has had the first heartbeat of the drone `dr-a`, in its incarnation `one`.
    pub async fn start_with_drone() -> (Self, Drone) {
        let server = Self::start().await;
        let drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
        server.wait_for_drone("dr-a").await;
        (server, drone)
    }

    /// A cluster of one with other lease durations.
    pub async fn start_with_lease(lease: &str) -> Self {
        let mut servers = Self::start_cluster_with(1, lease, Access::Open, &|_| ()).await;
        servers.remove(0)
    }

    /// A cluster of one with other settings.
    pub async fn start_with(access: Access, change: impl Fn(&mut Settings)) -> Self {
        Self::start_cluster_with(1, LEASE, access, &change).await.remove(0)
    }

    /// A cluster of one that asks this service about each request.
    pub async fn start_with_forward_auth(url: &str) -> Self {
        Self::start_with(Access::Forward(url.parse().unwrap()), |_| ()).await
    }

    /// A cluster of `count` controllers, all ready.
    pub async fn start_cluster(count: u64) -> Vec<Self> {
        Self::start_cluster_with(count, LEASE, Access::Open, &|_| ()).await
    }

    /// A cluster of one whose administrator has the token [`ADMIN`].
    pub async fn start_with_tokens() -> Self {
        Self::start_cluster_with_tokens(1).await.remove(0)
    }

    pub async fn start_cluster_with_tokens(count: u64) -> Vec<Self> {
        Self::start_cluster_with(count, LEASE, TOKENS, &|_| ()).await
    }

    /// A member of a cluster of two, the other of which never starts. So it has heard of no leader yet.
    pub async fn start_without_leader(access: Access) -> Self {
        let lease = LEASE.parse().unwrap();
        Self::prepare(2, lease, access, &|_| ()).await.remove(0).start(lease).await
    }

    pub async fn start_cluster_with(
        count: u64,
        lease: &str,
        access: Access,
        change: &dyn Fn(&mut Settings),
    ) -> Vec<Self> {
        let lease: LeaseConfig = lease.parse().unwrap();
        let mut servers = Vec::new();
        for waiting in Self::prepare(count, lease, access, change).await {
            servers.push(waiting.start(lease).await);
        }
        for server in &servers {
            server.wait_until_ready().await;
        }
        servers
    }

    /// Members of a new cluster that are not started yet.
    async fn prepare(
        count: u64,
        lease: LeaseConfig,
        access: Access,
        change: &dyn Fn(&mut Settings),
    ) -> Vec<Prepared> {
        let mut waiting = Vec::new();
        for _ in 0..count {
            let mut prepared = Prepared::open(free_addr(), access.clone()).await;
            change(&mut prepared.settings);
            waiting.push(prepared);
        }
        let init = InitRequest {
            members: waiting.iter().map(|prepared| prepared.settings.advertise_peer.clone()).collect(),
            lease,
            max_ttl_ms: None,
            admin_digest: matches!(access, Access::Tokens { .. }).then(|| hex::encode(Sha256::digest(ADMIN))),
        };
        if let Some(first) = waiting.first() {
            first.waiting.init(&init).await.unwrap();
        }
        waiting
    }

    async fn wait_until_ready(&self) {
        let end = tokio::time::Instant::now() + WAIT_MAX;
        while self.get("/ctrl/ready").await.0 != StatusCode::OK {
            assert!(tokio::time::Instant::now() < end, "not ready");
        }
    }

    pub async fn stop(&self) {
        self.end().await;
    }

    /// Stops it. Its data are there until the result is dropped.
    async fn end(&self) -> (Settings, tempfile::TempDir) {
        let Running { stop, served, settings, dir } = self.running.lock().take().unwrap();
        stop.send(()).unwrap();
        tokio::time::timeout(WAIT_MAX, served).await.unwrap().unwrap();
        self.store.stop().await;
        (settings, dir)
    }

    /// Stops it, and starts it on its data with other settings, at another address.
    pub async fn restart(self, change: impl FnOnce(&mut Settings)) -> Self {
        let (mut settings, dir) = self.end().await;
        change(&mut settings);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        settings.listen = listener.local_addr().unwrap();
        let lease = self.lease;
        // It holds the directory.
        drop(self);
        serve(settings, listener, dir, lease).await
    }

    /// Waits for the first heartbeat.
    pub async fn wait_for_drone(&self, name: &str) {
        wait_until(name, || {
            let drone = self.store.local().view.drone_by_name(CLUSTER, name).unwrap();
            drone.is_some_and(|(_, drone)| drone.heartbeat.is_some() && drone.session.is_listed)
        })
        .await;
    }

    pub async fn wait_until_no_action(&self, name: &str) {
        wait_until("the acknowledgements of all actions", || {
            let local = self.store.local();
            let (id, drone) = local.view.drone_by_name(CLUSTER, name).unwrap().unwrap();
            local.view.due_actions(id, &drone.session.id, None, local.now_ms, 1).unwrap().is_empty()
        })
        .await;
    }

    pub async fn answer(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Response {
        let method: Method = method.parse().unwrap();
        let mut request = self.client.request(method, format!("{}{path}", self.url));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        request.send().await.unwrap()
    }

    pub async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> (StatusCode, Value) {
        let answer = self.answer(method, path, headers, body).await;
        let status = answer.status();
        let text = answer.text().await.unwrap();
        (status, serde_json::from_str(&text).unwrap_or_else(|_| panic!("{method} {path}: not JSON: {text}")))
    }

    /// Sends a request with an access token; an empty one is left out. What is not JSON is `null`.
    pub async fn ask(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> (StatusCode, Value) {
        let bearer = format!("Bearer {token}");
        let header = [("authorization", bearer.as_str())];
        let headers = if token.is_empty() { &[][..] } else { &header };
        let answer = self.answer(method, path, headers, body).await;
        // A watch has no end.
        let is_json = answer.headers().get("content-type").is_some_and(|kind| kind == "application/json");
        (answer.status(), if is_json { answer.json().await.unwrap() } else { Value::Null })
    }

    /// As [`Self::ask`]. `line` is the method and the path, and a body of `null` is left out.
    pub async fn call(&self, token: &str, line: &str, body: Value) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let (status, response) = self.ask(token, method, path, (!body.is_null()).then_some(&body)).await;
        (status.as_u16(), response)
    }

    /// As [`Self::call`], for a request that must succeed.
    pub async fn ok(&self, token: &str, line: &str, body: Value) -> Value {
        let (status, response) = self.call(token, line, body).await;
        assert_eq!(status, 200, "{line}: {response}");
        response
    }

    /// As [`Drone::connect`], with an access token.
    pub async fn drone_with_token(&self, token: &str, name: &str) -> Drone {
        let mut drone = self.open_drone_with_token(token, name).await;
        drone.begin(self).await;
        drone.list(json!([])).await;
        drone
    }

    pub async fn open_drone_with_token(&self, token: &str, name: &str) -> Drone {
        let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": name,
            "incarnation": "one", "data_id": "disk"});
        let path = format!("/ctrl/c/{CLUSTER}/drone-socket");
        Drone(Client::open_with_token(self, &path, token, Some(handshake)).await.unwrap())
    }

    pub async fn post(&self, path: impl AsRef<str>, body: &Value) -> (StatusCode, Value) {
        self.request("POST", path.as_ref(), &[], Some(body)).await
    }

    /// Sends a connect request that must succeed.
    pub async fn connect(&self, request: &Value) -> Value {
        let (status, connected) = self.post("/ctrl/connect", request).await;
        assert_eq!(status, StatusCode::OK, "{connected}");
        connected
    }

    pub async fn send_raw(&self, path: &str, body: String) -> (StatusCode, Value) {
        let request =
            self.client.post(format!("{}{path}", self.url)).header("content-type", "application/json");
        let answer = request.body(body).send().await.unwrap();
        (answer.status(), answer.json().await.unwrap())
    }

    pub async fn get(&self, path: &str) -> (StatusCode, Value) {
        self.request("GET", path, &[], None).await
    }

    /// A body up to its end.
    pub async fn text(&self, path: &str, headers: &[(&str, &str)]) -> String {
        let answer = self.answer("GET", path, headers, None).await;
        tokio::time::timeout(WAIT_MAX, answer.text()).await.unwrap().unwrap()
    }
}

/// A process that waits to be named, and what it will serve with.
struct Prepared {
    waiting: Waiting,
    settings: Settings,
    listener: TcpListener,
    dir: tempfile::TempDir,
}

impl Prepared {
    async fn open(peer: SocketAddr, access: Access) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let url = format!("http://{addr}");
        let config = StoreConfig {
            data_dir: dir.path().to_owned(),
            peer_listen: peer,
            advertise_url: url.clone(),
            terminated_keep_ms: 60_000,
            key_events_kept: KEY_EVENTS_KEPT,
            election_timeout_ms: 1_000,
            snapshot_every: 10_000,
            disk_reserve_bytes: 0,
            state_memory: Default::default(),
            peer_tls: None,
            owner_only: false,
        };
        let settings = Settings {
            files: None,
            default_key_domain: None,
            store: config.clone(),
            listen: addr,
            pub_listen: None,
            advertise_url: url,
            join: Vec::new(),
            expected: Default::default(),
            controllers_tls: None,
            tls: Tls::default(),
            advertise_peer: peer.to_string(),
            default_cluster: Some(CLUSTER.to_owned()),
            access,
            allowed_origins: Vec::new(),
            authority_dir: None,
            protects_metrics: false,
            audit_log: None,
            connects_per_client: 1000,
        };
        match Store::open(config).await.unwrap() {
            Opened::Waiting(waiting) => Self { waiting, settings, listener, dir },
            Opened::Member(_) => panic!("a new directory is that of no member"),
        }
    }

    async fn start(self, lease: LeaseConfig) -> Server {
        let Self { waiting, settings, listener, dir } = self;
        tokio::time::timeout(WAIT_MAX, waiting.named()).await.unwrap();
        waiting.close().await;
        serve(settings, listener, dir, lease).await
    }
}

async fn serve(
    settings: Settings,
    listener: TcpListener,
    dir: tempfile::TempDir,
    lease: LeaseConfig,
) -> Server {
    let addr = settings.listen;
    let end = tokio::time::Instant::now() + WAIT_MAX;
    let store = loop {
        match Store::open_member(settings.store.clone()).await {
            Ok(store) => break store,
            // Connections of an earlier run may still hold the directory.
            Err(error) => assert!(tokio::time::Instant::now() < end, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let (stop, stopped) = oneshot::channel();
    let served = tokio::spawn({
        let (store, settings) = (store.clone(), settings.clone());
        async move {
            let stop = async {
                let _ = stopped.await;
            };
            serve_on(listener, store, settings, stop).await.unwrap();
        }
    });
    let running = Arc::new(Mutex::new(Some(Running { stop, served, settings, dir })));
    Server {
        url: format!("http://{addr}"),
        addr,
        store,
        lease,
        client: holdfast_test_support::http::client(),
        running,
    }
}

/// A client of one of the WebSockets.
pub struct Client {
    frames: Arc<tokio::sync::Mutex<Frames>>,
    heartbeats: Option<JoinHandle<()>>,
}

impl Client {
    /// Opens a socket and sends a handshake, if there is one.
    pub async fn open(server: &Server, path: &str, handshake: Option<Value>) -> Self {
        Self::open_with_token(server, path, "", handshake).await.unwrap()
    }

    /// As [`Self::open`], with an access token. `None` if the socket is refused.
    pub async fn open_with_token(
        server: &Server,
        path: &str,
        token: &str,
        handshake: Option<Value>,
    ) -> Option<Self> {
        let frames = Frames::open_with_token(&server.url, path, token).await.ok()?;
        let mut client = Self { frames: Arc::new(frames.into()), heartbeats: None };
        if let Some(handshake) = handshake {
            client.send(&handshake).await;
        }
        Some(client)
    }

    async fn frame(&mut self) -> Result<Message, SimError> {
        self.frames.lock().await.next().await
    }

    /// Reads until the connection ends.
    pub async fn ended(mut self) {
        let end = async { while self.frame().await.is_ok() {} };
        tokio::time::timeout(WAIT_MAX, end).await.unwrap();
    }

    pub async fn send(&mut self, message: &Value) {
        self.send_raw(Message::text(message.to_string())).await;
    }

    pub async fn send_raw(&mut self, message: Message) {
        self.frames.lock().await.send(message).await.unwrap();
    }

    pub async fn read(&mut self) -> Value {
        loop {
            let frame = tokio::time::timeout(WAIT_MAX, self.frame()).await.unwrap();
            if let Message::Text(text) = frame.unwrap() {
                return serde_json::from_str(&text).unwrap();
            }
        }
    }

    /// As [`Self::read`], however long it takes. `None` once the socket is closed.
    pub async fn read_while_open(&mut self) -> Option<Value> {
        loop {
            if let Message::Text(text) = self.frame().await.ok()? {
                return Some(serde_json::from_str(&text).unwrap());
            }
        }
    }

    /// The content of the next message of a kind.
    pub async fn next(&mut self, kind: &str) -> Value {
        loop {
            if let Some(content) = self.read().await.get(kind) {
                return content.clone();
            }
        }
    }

    /// Reads until the controller closes, and returns its code.
    pub async fn closed(mut self) -> u16 {
        loop {
            match tokio::time::timeout(WAIT_MAX, self.frame()).await.unwrap() {
                Ok(_) => {}
                Err(SimError::Closed { code: Some(code), .. }) => return code,
                Err(other) => panic!("no close frame: {other}"),
            }
        }
    }
}

pub struct Drone(Client);

impl Deref for Drone {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.0
    }
}

impl DerefMut for Drone {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.0
    }
}

impl Drone {
    /// Opens a socket and sends the handshake.
    pub async fn open(server: &Server, name: &str, incarnation: Option<&str>, pool: &str) -> Self {
        Self::open_on(server, name, incarnation, pool, &format!("disk of {name}")).await
    }

    /// As [`Self::connect`], on a data directory of its own.
    pub async fn connect_on(server: &Server, name: &str, incarnation: &str, disk: &str) -> Self {
        let mut drone = Self::open_on(server, name, Some(incarnation), "", disk).await;
        drone.begin(server).await;
        drone.list(json!([])).await;
        drone
    }

    /// As [`Self::connect`], with one more field in the handshake. Waits until the controller has the first
    /// heartbeat.
    pub async fn connect_with(server: &Server, name: &str, field: &str, value: Value) -> Self {
        let mut handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": name,
            "incarnation": "one", "data_id": format!("disk of {name}")});
        handshake[field] = value;
        let path = format!("/ctrl/c/{CLUSTER}/drone-socket");
        let mut drone = Self(Client::open(server, &path, Some(handshake)).await);
        drone.begin(server).await;
        drone.list(json!([])).await;
        server.wait_for_drone(name).await;
        drone
    }

    async fn open_on(server: &Server, name: &str, incarnation: Option<&str>, pool: &str, disk: &str) -> Self {
        let mut handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": name});
        if let Some(incarnation) = incarnation {
            handshake["incarnation"] = json!(incarnation);
            handshake["data_id"] = json!(disk);
        }
        let path = format!("/ctrl/c/{CLUSTER}/drone-socket?pool={pool}");
        Self(Client::open(server, &path, Some(handshake)).await)
    }

    /// Opens a session, lists nothing, and sends the first heartbeat.
    pub async fn connect(server: &Server, name: &str, incarnation: Option<&str>, pool: &str) -> Self {
        let mut drone = Self::unlisted(server, name, incarnation, pool).await;
        if incarnation.is_some() {
            drone.list(json!([])).await;
        }
        drone
    }

    /// Sends a list of one page and waits until it has taken effect.
    pub async fn list(&mut self, backends: Value) {
        self.send(&json!({"Backends": {"backends": backends, "last": true}})).await;
        self.next("AckBackends").await;
    }

    /// Opens a session and sends the first heartbeat, but no list.
    pub async fn unlisted(server: &Server, name: &str, incarnation: Option<&str>, pool: &str) -> Self {
        let mut drone = Self::open(server, name, incarnation, pool).await;
        drone.begin(server).await;
        drone
    }

    /// Reads the controller's handshake, and sends heartbeats from then on, except while the test waits for a
    /// message. Without them a slow test would lose its drone.
    async fn begin(&mut self, server: &Server) {
        let handshake = self.read().await;
        assert!(handshake["name"].as_str().unwrap().starts_with("controller-"));
        assert_eq!(handshake["lease"]["expiry_ms"], server.lease.expiry_ms);
        assert!(handshake["cluster_id"].is_string());
        let heartbeat = |after_ms| json!({"Heartbeat": {"local_time": LOCAL_TIME_MS + after_ms}});
        let began = tokio::time::Instant::now();
        self.send(&heartbeat(0)).await;
        let interval = Duration::from_millis((server.lease.renew_ms / 6).min(1_500));
        let frames = Arc::downgrade(&self.frames);
        self.heartbeats = Some(tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(frames) = frames.upgrade() else { return };
                let mut frames = frames.lock().await;
                let _ = frames.send(heartbeat(began.elapsed().as_millis() as i64).to_string()).await;
            }
        }));
    }

    pub fn stop_heartbeats(&mut self) {
        self.heartbeats.take().unwrap().abort();
    }

    /// The close code of a session that must not begin.
    pub async fn refused(server: &Server, name: &str, incarnation: Option<&str>) -> u16 {
        Self::open(server, name, incarnation, "").await.closed().await
    }

    /// Reports a state and waits for its acknowledgement.
    pub async fn report(&mut self, event_id: i64, backend: &str, state: Value, token: u64) {
        self.send(&json!({"BackendEvent": {"event_id": event_id, "backend_id": backend, "state": state,
                          "timestamp": LOCAL_TIME_MS, "token": token}}))
            .await;
        assert_eq!(self.next("AckEvent").await["event_id"], event_id);
    }

    pub async fn closed(self) -> u16 {
        self.0.closed().await
    }

    /// Continues to read, and so to answer pings.
    pub fn in_background(mut self) -> Reading {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = &mut stopped => return self,
                    frame = self.0.frame() => assert!(frame.is_ok(), "{frame:?}"),
                }
            }
        });
        Reading { stop, task }
    }
}

pub struct Reading {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Drone>,
}

impl Reading {
    pub async fn stop_reading(self) -> Drone {
        self.stop.send(()).unwrap();
        self.task.await.unwrap()
    }
}
