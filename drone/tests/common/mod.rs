//! A controller that the test plays itself, and a real drone that talks to it.

pub use holdfast_test_support::{lacks_root, skip};

use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::{SinkExt, StreamExt};
use holdfast_api::bulk;
use holdfast_api::drone::{
    AcquiredKey, Action, ActionMessage, BackendEvent, BackendReport, ControllerHandshake, DroneHandshake,
    ListedBackend, MessageFromDrone, MessageToDrone, RenewKeysRequest, RenewKeysResponse, RenewedKey,
    VersionInfo,
};
use holdfast_api::{BackendState, BackendStatus, KeyConfig, LeaseConfig, TerminationKind, TerminationReason};
use holdfast_link::flow_control::Parts;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

/// Longest wait for anything that should happen.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Longest wait for a backend's start. The drone allows a container engine as much for one request, and an
/// engine that shares two cores with clusters and browsers is several times slower than an idle one.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
pub const TOKEN: u64 = 42;
/// How late a kill may be seen on a loaded machine, in milliseconds.
pub const LATE_MS: i64 = 1_500;
pub const DRONE: &str = env!("CARGO_BIN_EXE_holdfast-drone");
/// The variables of a drone that leaves this machine's network alone, runs backends as the test's user, and starts without root.
pub const UNISOLATED: [(&str, &str); 3] = [
    ("HOLDFAST_ISOLATE_BACKENDS", "false"),
    ("HOLDFAST_BACKEND_USER", "root"),
    ("HOLDFAST_SHARED_USER", "true"),
];
/// User and group id of `nobody`.
pub const UNPRIVILEGED: u32 = 65_534;

/// Waits for what should happen, within [`TIMEOUT`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    within(TIMEOUT, what, future).await
}

pub async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    timeout(limit, future).await.unwrap_or_else(|_| panic!("{what}: not within {limit:?}"))
}

/// Polls until a condition holds, within [`TIMEOUT`].
pub async fn until(what: &str, holds: impl Fn() -> bool) {
    until_within(TIMEOUT, what, holds).await;
}

pub async fn until_within(limit: Duration, what: &str, holds: impl Fn() -> bool) {
    within(limit, what, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

pub fn lease(renew_ms: u64, soft_terminate_ms: u64, hard_terminate_ms: u64) -> LeaseConfig {
    LeaseConfig { renew_ms, soft_terminate_ms, hard_terminate_ms, expiry_ms: hard_terminate_ms * 2 }
}

/// Short enough that renewals are seen, long enough for a loaded machine.
pub fn short_lease() -> LeaseConfig {
    lease(600, 3_000, 4_000)
}

/// No renewal or deadline falls within a test.
pub fn long_lease() -> LeaseConfig {
    lease(30_000, 40_000, 50_000)
}

pub fn terminate(kind: TerminationKind) -> Action {
    Action::Terminate { kind, reason: TerminationReason::External }
}

/// Asserts that a backend has terminated, and how and why it was ended.
#[track_caller]
pub fn assert_ended_by(state: &BackendState, how: Option<TerminationKind>, why: Option<TerminationReason>) {
    let BackendState::Terminated { termination, reason, .. } = state else { panic!("{state:?}") };
    assert_eq!((*termination, *reason), (how, why), "{state:?}");
}

/// What each test sets before a drone connects.
#[derive(Clone)]
pub struct Setting {
    pub lease: LeaseConfig,
    pub cluster_id: String,
    pub leader: Option<String>,
    /// Close new sockets with this code instead of answering the handshake.
    pub refuse_with: Option<u16>,
    /// Time before the handshake is answered.
    pub handshake_takes: Duration,
}

struct ControllerState {
    /// Handshakes that were answered with a close code.
    refused: tokio::sync::watch::Sender<usize>,
    setting: Mutex<Setting>,
    conns: UnboundedSender<Conn>,
}

/// Runs the fake controllers. A test blocks its own thread, for seconds if it waits for a busy container engine, and a drone
/// leaves a controller that does not answer its pings.
static SERVERS: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

pub struct Fake {
    pub url: String,
    shared: Arc<ControllerState>,
    conns: UnboundedReceiver<Conn>,
}

enum Out {
    Message(Box<MessageToDrone>),
    Raw(String),
    Drop,
}

/// One drone socket, after the drone's handshake and its list.
pub struct Conn {
    /// Its `condition` is the latest that the test took.
    pub handshake: DroneHandshake,
    /// What the drone said that it has.
    pub listed: Vec<ListedBackend>,
    pub path_cluster: String,
    pub pool: String,
    pub lease: LeaseConfig,
    from: UnboundedReceiver<MessageFromDrone>,
    to: UnboundedSender<Out>,
    pub latest_heartbeat: i64,
    /// The latest heartbeat that has arrived, even if the test has not read that far.
    arrived_heartbeat: Arc<AtomicI64>,
    acknowledged_events: BTreeSet<i64>,
    /// The latest notice of activity that the test took.
    pub activity_id: i64,
    /// Answer every renewal.
    pub renew: bool,
    renews_unread: Arc<AtomicBool>,
    /// Acknowledge every event.
    pub acknowledge: bool,
    /// Gives the test each state of a `BackendReport` as a `BackendEvent`, because their grouping depends on timing.
    pub splits_reports: bool,
    /// The states of a split report that the test has not read yet.
    unread_states: VecDeque<BackendEvent>,
}

async fn health(State(shared): State<Arc<ControllerState>>) -> Response {
    let leader = shared.setting.lock().leader.clone();
    match leader {
        Some(leader) => ([("x-holdfast-leader", leader)], "ok").into_response(),
        None => "ok".into_response(),
    }
}

async fn socket(
    State(shared): State<Arc<ControllerState>>,
    Path(cluster): Path<String>,
    Query(query): Query<HashMap<String, String>>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.on_upgrade(move |socket| talk(socket, shared, cluster, query))
}

async fn talk(
    mut socket: WebSocket,
    shared: Arc<ControllerState>,
    path_cluster: String,
    query: HashMap<String, String>,
) {
    let Some(Ok(Message::Text(text))) = socket.recv().await else { return };
    let handshake: DroneHandshake = serde_json::from_str(&text).unwrap();
    let setting = shared.setting.lock().clone();
    if let Some(code) = setting.refuse_with {
        shared.refused.send_modify(|count| *count += 1);
        let _ = socket.send(Message::Close(Some(CloseFrame { code, reason: "refused".into() }))).await;
        return;
    }
    tokio::time::sleep(setting.handshake_takes).await;
    let answer = ControllerHandshake {
        version: VersionInfo::current(),
        name: "fake".to_owned(),
        cluster_id: Some(setting.cluster_id),
        lease: Some(setting.lease),
        max_ttl_ms: None,
        resumed: false,
        parts: true,
        conditions: true,
        files: true,
        alarms: true,
        closes: true,
        undelivered: true,
        small_saves: true,
        reports: true,
        certificates: true,
        addresses: true,
    };
    if socket.send(Message::text(serde_json::to_string(&answer).unwrap())).await.is_err() {
        return;
    }
    let (sender, from) = unbounded_channel();
    let (to, mut outgoing) = unbounded_channel();
    let renews_unread = Arc::new(AtomicBool::new(false));
    let arrived_heartbeat = Arc::new(AtomicI64::new(i64::MIN));
    let mut conn = Some(Conn {
        handshake,
        listed: Vec::new(),
        path_cluster,
        pool: query.get("pool").cloned().unwrap_or_default(),
        lease: setting.lease,
        from,
        to,
        latest_heartbeat: i64::MIN,
        arrived_heartbeat: Arc::clone(&arrived_heartbeat),
        acknowledged_events: BTreeSet::new(),
        activity_id: 0,
        renew: true,
        renews_unread: Arc::clone(&renews_unread),
        acknowledge: true,
        splits_reports: true,
        unread_states: VecDeque::new(),
    });
    let (mut sink, mut stream) = socket.split();
    let mut parts = Parts::new(usize::MAX);
    loop {
        tokio::select! {
            frame = stream.next() => match frame {
                Some(Ok(frame @ (Message::Text(_) | Message::Binary(_)))) => {
                    let whole = match frame {
                        Message::Binary(part) => parts.join(&part).unwrap(),
                        text => Some(text.into_data().to_vec()),
                    };
                    let Some(bytes) = whole else { continue };
                    let message: MessageFromDrone = bulk::decode(&bytes)
                        .unwrap_or_else(|e| panic!("{}: {e}", String::from_utf8_lossy(&bytes)));
                    if let (MessageFromDrone::Backends(page), Some(unlisted)) = (&message, &mut conn) {
                        unlisted.listed.extend(page.backends.clone());
                        let ack = serde_json::to_string(&MessageToDrone::AckBackends {}).unwrap();
                        if sink.send(Message::text(ack)).await.is_err() {
                            return;
                        }
                        // Like a controller: no action is sent before the list has come.
                        if page.last && conn.take().is_some_and(|conn| shared.conns.send(conn).is_err()) {
                            return;
                        }
                        continue;
                    }
                    if let MessageFromDrone::RenewKeys(request) = &message
                        && renews_unread.load(Ordering::SeqCst)
                    {
                        let granted = serde_json::to_string(&granted(setting.lease, request)).unwrap();
                        if sink.send(Message::text(granted)).await.is_err() {
                            return;
                        }
                    }
                    if let MessageFromDrone::Heartbeat(heartbeat) = &message {
                        arrived_heartbeat.store(heartbeat.local_time, Ordering::SeqCst);
                    }
                    if sender.send(message).is_err() {
                        return;
                    }
                }
                Some(Ok(_)) => {}
                _ => return,
            },
            out = outgoing.recv() => {
                let text = match out {
                    Some(Out::Message(message)) => serde_json::to_string(&message).unwrap(),
                    Some(Out::Raw(text)) => text,
                    Some(Out::Drop) | None => return,
                };
                if sink.send(Message::text(text)).await.is_err() {
                    return;
                }
            }
        }
    }
}

fn granted(lease: LeaseConfig, request: &RenewKeysRequest) -> MessageToDrone {
    let deadlines = Some(lease.deadlines(request.local_time));
    let keys =
        request.keys.iter().map(|key| RenewedKey { backend: key.backend.clone(), deadlines, refused: None });
    MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys: keys.collect() })
}

impl Fake {
    pub async fn start(lease: LeaseConfig) -> Self {
        let listener = SERVERS.spawn(TcpListener::bind("127.0.0.1:0")).await.unwrap().unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, conns) = unbounded_channel();
        let setting = Setting {
            lease,
            cluster_id: "cluster-1".to_owned(),
            leader: Some(url.clone()),
            refuse_with: None,
            handshake_takes: Duration::ZERO,
        };
        let shared = Arc::new(ControllerState {
            refused: tokio::sync::watch::Sender::new(0),
            setting: Mutex::new(setting),
            conns: sender,
        });
        let app = axum::Router::new()
            .route("/pub/health", get(health))
            .route("/ctrl/c/{cluster}/drone-socket", get(socket))
            .with_state(Arc::clone(&shared));
        SERVERS.spawn(async move { axum::serve(listener, app).await.unwrap() });
        Self { url, shared, conns }
    }

    pub fn set(&self, change: impl FnOnce(&mut Setting)) {
        change(&mut self.shared.setting.lock());
    }

    /// Waits until so many handshakes were refused.
    pub async fn refusals(&self, count: usize) {
        let mut refused = self.shared.refused.subscribe();
        soon("refused handshakes", refused.wait_for(|n| *n >= count)).await.unwrap();
    }

    /// The next drone that connects.
    pub async fn conn(&mut self) -> Conn {
        soon("a drone connects", self.conns.recv()).await.unwrap()
    }

    /// Starts a drone on this data directory, and waits for its connection.
    pub async fn start_drone(&mut self, data_dir: &std::path::Path) -> (Drone, Conn) {
        let drone = Drone::start(&self.url, data_dir);
        (drone, self.conn().await)
    }
}

impl Conn {
    pub fn send(&self, message: MessageToDrone) {
        let _ = self.to.send(Out::Message(Box::new(message)));
    }

    pub fn send_raw(&self, text: &str) {
        let _ = self.to.send(Out::Raw(text.to_owned()));
    }

    /// Cuts the connection.
    pub fn drop_it(&self) {
        let _ = self.to.send(Out::Drop);
    }

    /// The drone repeats an event while the test is too busy to read it. Those copies are dropped.
    async fn receive(&mut self) -> Option<MessageFromDrone> {
        loop {
            if let Some(event) = self.unread_states.pop_front() {
                return Some(MessageFromDrone::BackendEvent(event));
            }
            let message = self.from.recv().await?;
            self.react(&message);
            if let MessageFromDrone::BackendEvent(event)
            | MessageFromDrone::BackendReport(BackendReport { event, .. }) = &message
                && self.acknowledge
                && !self.acknowledged_events.insert(event.event_id)
            {
                continue;
            }
            match message {
                MessageFromDrone::BackendReport(report) if self.splits_reports => {
                    let event = |state| BackendEvent { state, ..report.event.clone() };
                    self.unread_states.extend(report.states().cloned().map(event));
                }
                other => return Some(other),
            }
        }
    }

    /// The next message, heartbeats and what is answered by itself included.
    pub async fn any(&mut self) -> MessageFromDrone {
        soon("the drone says something", self.receive()).await.expect("the drone is connected")
    }

    /// The next message; never, once the drone has hung up.
    pub async fn any_or_never(&mut self) -> MessageFromDrone {
        match self.receive().await {
            Some(message) => message,
            None => std::future::pending().await,
        }
    }

    /// The next message; nothing once the drone has hung up.
    pub async fn any_until_gone(&mut self) -> Option<MessageFromDrone> {
        soon("the drone says something or hangs up", self.receive()).await
    }

    /// Waits until an action is acknowledged.
    pub async fn acknowledged(&mut self, action_id: &str) {
        self.until("an acknowledgement", |message| {
            matches!(message, MessageFromDrone::AckAction { action_id: id } if id == action_id).then_some(())
        })
        .await;
    }

    fn react(&mut self, message: &MessageFromDrone) {
        match message {
            MessageFromDrone::Heartbeat(heartbeat) => self.latest_heartbeat = heartbeat.local_time,
            MessageFromDrone::Condition(condition) => self.handshake.condition = Some(condition.clone()),
            MessageFromDrone::RenewKeys(request) if self.renew => self.grant(request),
            MessageFromDrone::BackendEvent(event)
            | MessageFromDrone::BackendReport(BackendReport { event, .. })
                if self.acknowledge =>
            {
                self.send(MessageToDrone::AckEvent { event_id: event.event_id });
            }
            _ => {}
        }
    }

    pub fn grant(&self, request: &RenewKeysRequest) {
        self.send(granted(self.lease, request));
    }

    /// Grants renewals also while the test reads nothing. A test that calls a container engine can block for seconds, and the
    /// drone would leave for another controller. Undone by [`Self::stop_renewing`].
    pub fn renew_unread(&self) {
        self.renews_unread.store(self.renew, Ordering::SeqCst);
    }

    pub fn stop_renewing(&mut self) {
        self.renew = false;
        self.renews_unread.store(false, Ordering::SeqCst);
    }

    /// Passes over messages until `pick` finds what it looks for.
    pub async fn until<T>(&mut self, what: &str, pick: impl FnMut(MessageFromDrone) -> Option<T>) -> T {
        soon(what, self.find(pick)).await
    }

    async fn find<T>(&mut self, mut pick: impl FnMut(MessageFromDrone) -> Option<T>) -> T {
        loop {
            if let Some(found) = pick(self.any().await) {
                return found;
            }
        }
    }

    /// Waits until the problem that the drone reports fits. It is empty while there is none.
    pub async fn problem(&mut self, fits: impl Fn(&str) -> bool) {
        let reported = async {
            while !fits(self.handshake.condition.as_ref().unwrap().problem.as_deref().unwrap_or_default()) {
                self.any().await;
            }
        };
        timeout(3 * TIMEOUT, reported).await.expect("another condition");
    }

    pub async fn event(&mut self) -> BackendEvent {
        soon("an event", self.next_event()).await
    }

    async fn next_event(&mut self) -> BackendEvent {
        self.find(|message| match message {
            MessageFromDrone::BackendEvent(event) => Some(event),
            _ => None,
        })
        .await
    }

    /// The next event, which must be of `backend`. It skips the early states of other adopted backends, which the
    /// drone repeats at any time within its hold.
    pub async fn next_event_of(&mut self, backend: &str) -> BackendEvent {
        loop {
            let event = self.next_event().await;
            let is_repeated = matches!(event.state, BackendState::Starting | BackendState::Waiting { .. })
                && self.listed.iter().any(|listed| listed.backend == event.backend_id);
            if event.backend_id == backend || !is_repeated {
                assert_eq!((event.backend_id.as_str(), event.token), (backend, Some(TOKEN)));
                return event;
            }
        }
    }

    pub async fn renewal(&mut self) -> RenewKeysRequest {
        self.until("a renewal", |message| match message {
            MessageFromDrone::RenewKeys(request) => Some(request),
            _ => None,
        })
        .await
    }

    /// The next state of a backend, which must have this status.
    pub async fn expect(&mut self, backend: &str, status: BackendStatus) -> BackendState {
        let is_start =
            matches!(status, BackendStatus::Starting | BackendStatus::Waiting | BackendStatus::Ready);
        let limit = if is_start { START_TIMEOUT } else { TIMEOUT };
        let event = within(limit, &format!("{backend} is {status}"), self.next_event_of(backend)).await;
        assert_eq!(event.state.status(), status, "{:?}", event.state);
        event.state
    }

    pub async fn heartbeat(&mut self) -> i64 {
        self.until("a heartbeat", |message| match message {
            MessageFromDrone::Heartbeat(heartbeat) => Some(heartbeat.local_time),
            _ => None,
        })
        .await
    }

    pub fn act(&self, action_id: &str, backend: &str, action: Action) {
        self.send(MessageToDrone::Action(ActionMessage {
            action_id: action_id.to_owned(),
            backend_id: backend.to_owned(),
            drone_id: 1,
            action,
            idle_as_of: None,
            scheduled_token: None,
        }));
    }

    /// The drone's clock at its latest heartbeat, however long ago the test has last read one.
    pub async fn local_time(&mut self) -> i64 {
        if self.latest_heartbeat == i64::MIN {
            self.heartbeat().await;
        }
        self.arrived_heartbeat.load(Ordering::SeqCst)
    }

    /// Spawns a shell script with deadlines from the latest heartbeat.
    pub async fn spawn(&mut self, backend: &str, script: &str) {
        let local_time = self.local_time().await;
        self.act(&format!("spawn-{backend}"), backend, self.spawn_action(script, local_time));
    }

    pub fn spawn_action(&self, script: &str, local_time: i64) -> Action {
        Action::Spawn {
            executable: serde_json::json!({"command": ["sh", "-c", script], "env": {"PORT": "1", "MINE": "yes"}}),
            key: AcquiredKey {
                key: KeyConfig { name: "room".into(), namespace: "ns".into(), tag: "t".into() },
                deadlines: self.lease.deadlines(local_time),
                token: TOKEN,
            },
            static_token: Some("st".to_owned()),
            incarnation: self.handshake.incarnation.clone(),
        }
    }

    /// Spawns a script and brings it to `waiting`; returns its address.
    pub async fn waiting(&mut self, backend: &str, script: &str) -> SocketAddr {
        self.spawn(backend, script).await;
        self.expect(backend, BackendStatus::Loading).await;
        self.expect(backend, BackendStatus::Starting).await;
        self.expect(backend, BackendStatus::Waiting).await.address().unwrap()
    }
}

/// A running `holdfast-drone`.
pub struct Drone {
    pub process: Child,
    pub data_dir: std::path::PathBuf,
}

impl Drone {
    pub fn command(controllers: &str, data_dir: &std::path::Path) -> Command {
        let mut command = Command::new(public_drone());
        command
            .args([
                "--name",
                "dr-test",
                "--cluster",
                "c.example:1",
                "--pool",
                "p",
                "--controller",
                controllers,
            ])
            .arg("--data-dir")
            .arg(data_dir)
            .env("RUST_LOG", "holdfast_drone=debug,info")
            .envs(UNISOLATED)
            .env("HOLDFAST_SIBLING_CGROUPS", "true")
            .stdin(Stdio::null());
        command
    }

    pub fn start(controllers: &str, data_dir: &std::path::Path) -> Self {
        let process = Self::command(controllers, data_dir).spawn().unwrap();
        Self { process, data_dir: data_dir.to_owned() }
    }

    pub fn signal(&self, signal: nix::sys::signal::Signal) {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.process.id()).unwrap());
        nix::sys::signal::kill(pid, signal).unwrap();
    }

    /// The guards of this drone.
    pub fn guards(&self) -> Vec<nix::unistd::Pid> {
        let parent_of = |pid: i32| -> Option<u32> {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            stat[stat.rfind(')')? + 1..].split_ascii_whitespace().nth(1)?.parse().ok()
        };
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| parent_of(*pid) == Some(self.process.id()))
            .map(nix::unistd::Pid::from_raw)
            .collect()
    }

    /// The guard of its only backend.
    pub fn guard(&self) -> nix::unistd::Pid {
        let [guard] = self.guards()[..] else { panic!("one guard: {:?}", self.guards()) };
        guard
    }

    pub async fn ended(&mut self) -> ExitStatus {
        soon("the drone ends", async {
            loop {
                if let Some(status) = self.process.try_wait().unwrap() {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
    }

    pub fn output(&self, backend: &str) -> String {
        std::fs::read_to_string(dir_of(&self.data_dir, backend).join("output.log")).unwrap_or_default()
    }

    /// Waits until the backend has written this.
    pub async fn wrote(&self, backend: &str, text: &str) {
        until("the backend writes", || self.output(backend).contains(text)).await;
    }
}

impl Drop for Drone {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A controller with this lease, a new data directory, a drone on it, and their connection.
pub async fn connected(lease: LeaseConfig) -> (Fake, tempfile::TempDir, Drone, Conn) {
    let mut fake = Fake::start(lease).await;
    let dir = tempfile::tempdir().unwrap();
    let (drone, conn) = fake.start_drone(dir.path()).await;
    (fake, dir, drone, conn)
}

pub fn kill9(mut drone: Drone) {
    drone.process.kill().unwrap();
    drone.process.wait().unwrap();
}

pub fn dir_of(data_dir: &std::path::Path, backend: &str) -> std::path::PathBuf {
    data_dir.join("backends").join(backend)
}

/// Makes a program whose `exec` hangs (for the 45 s of `fs.lease-break-time`) while the answer is held: a lease on it has
/// to be broken first.
pub fn leased_program(path: &std::path::Path) -> std::fs::File {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, "#!/bin/sh\nexec sleep 300\n").unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let file = std::fs::File::open(path).unwrap();
    // SAFETY: ignores a signal that would end this process: it tells of the break.
    unsafe { libc::signal(libc::SIGIO, libc::SIG_IGN) };
    let end = std::time::Instant::now() + TIMEOUT;
    // SAFETY: an fcntl with an integer argument on an open descriptor.
    while unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) } != 0 {
        // A process that another test forks meanwhile has the file open until its exec.
        let error = std::io::Error::last_os_error();
        assert!(std::time::Instant::now() < end, "no lease: {error}");
        std::thread::sleep(Duration::from_millis(10));
    }
    file
}

/// Processes that have this `NAME=value` in their environment.
pub fn marked(mark: &str) -> Vec<i32> {
    let has_mark = |pid: &i32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
    };
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(has_mark).collect()
}

/// Processes of a backend on the whole machine, so no two tests may use the same id.
pub fn pids(backend: &str) -> BTreeSet<i32> {
    marked(&format!("SESSION_BACKEND_ID={backend}")).into_iter().collect()
}

pub fn alive(backend: &str) -> usize {
    pids(backend).len()
}

/// Waits until that many processes of a backend are there. One that is just replacing its program (`exec`) shows no
/// environment for a moment.
pub async fn populated(backend: &str, processes_min: usize) {
    until("the backend's processes are there", || alive(backend) >= processes_min).await;
}

/// Waits until nothing of a backend is left.
pub async fn vanished(backend: &str) {
    until("the backend ends", || alive(backend) == 0).await;
}

/// Answers HTTP at a backend's address in its place.
pub async fn answer_http(address: SocketAddr) -> tokio::task::JoinHandle<()> {
    let listener = TcpListener::bind(address).await.unwrap();
    let app = axum::Router::new().fallback(|| async { axum::http::StatusCode::NOT_FOUND });
    SERVERS.spawn(async move { axum::serve(listener, app).await.unwrap() })
}

/// The journal of a backend that an earlier drone has taken on in another boot.
pub fn earlier_record(backend: &str, port: u16) -> holdfast_agent::Record {
    holdfast_agent::Record {
        boot_id: "earlier".into(),
        data_id: None,
        backend: backend.into(),
        key: KeyConfig::default(),
        token: 1,
        address: ([127, 0, 0, 1], port).into(),
        soft_boot_ms: 1,
        hard_boot_ms: 2,
        options: Default::default(),
        contained: false,
        is_container: false,
        guard_log: None,
        lease: None,
        live: None,
    }
}

/// What a guard is armed with, but for the command and its environment. `dir` holds its control files.
pub fn arm(dir: &std::path::Path, update: holdfast_guard::Update) -> holdfast_guard::Arm {
    holdfast_guard::Arm {
        cwd: dir.to_owned(),
        log: Some(dir.join("output.log")),
        update,
        ..Default::default()
    }
}

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// [`DRONE`], at a path from which any user can start it.
pub fn public_drone() -> std::path::PathBuf {
    holdfast_test_support::public_program(DRONE.as_ref())
}

/// The library that shows a process a wrong clock. `make test` installs it.
pub fn libfaketime() -> &'static str {
    let found = [
        "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
        "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
        "/usr/lib64/faketime/libfaketime.so.1",
        "/usr/lib/faketime/libfaketime.so.1",
    ];
    found.into_iter().find(|path| std::path::Path::new(path).exists()).expect("libfaketime is installed")
}
