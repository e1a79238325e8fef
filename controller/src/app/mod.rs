//! The state shared by all requests and sessions.

mod copies;
mod cut_off;

use crate::addresses::{AddressFeed, keep_recording};
use crate::drones::backend_usage::BackendUsage;
use crate::drones::closed_sessions::ClosedSessions;
use crate::drones::drone_clocks::DroneClocks;
use crate::drones::live_sessions::LiveSessions;
use crate::drones::schedule::{DroneCache, DroneList, TimedView};
use crate::error::Failure;
use crate::fleet::connected_proxies::ConnectedProxies;
use crate::fleet::failed_visits::SharedFailedVisits;
use crate::fleet::machine_reports::MachineReports;
use crate::key_feed::KeyFeed;
use crate::limits::client_limits::ClientLimit;
use crate::limits::open_requests::OpenRequests;
use crate::limits::turns::Turns;
use crate::proposals::Proposals;
use crate::reach::Probers;
use crate::reporting::certificates::CertificateVerdict;
use crate::reporting::health_cache::HealthCache;
use crate::reporting::leader_changes::SeenLeaders;
use crate::reporting::metrics::Metrics;
use crate::reporting::write_pauses::SeenWrites;
use crate::settings::config::{Access, Settings};
use crate::settings::shared_settings::{self, ClusterNames};
use crate::wakeups::Wakeups;
use cut_off::CutOff;
use futures::future::{BoxFuture, Shared};
use holdfast_api::ApiErrorKind;
use holdfast_client::ClientTls;
use holdfast_copies::BuiltInStore;
use holdfast_raft_store::{Answer, PAUSE_MS_MIN, ReadError, ReadPoint, Store};
use holdfast_resolver::http::prefetch_dns;
use holdfast_state::backends::{BackendReads, BackendRecord};
use holdfast_state::entry::Idempotency;
use holdfast_state::log::Command;
use holdfast_tables::{ClusterRecord, StateError};
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long a proposal may take before its request fails with `NoLeader` or `OutcomeUnknown`. After half of
/// this time in a full proposal queue, it fails with `Overloaded`.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum concurrent comparisons of a drone's backend list with the state. Without a limit, a mass reconnect
/// would starve the thread that applies entries.
const LIST_COMPARISONS_MAX: usize = 2;
/// Maximum concurrent proposals of alarm changes, since connects wait behind them in the same queue.
const ALARM_CHANGES_MAX: usize = 64;
/// Maximum log readers per client and drone. A drone allows 16 in total.
const LOG_READERS_MAX: usize = 4;
/// Maximum concurrent history requests per client. Each reads a store or scans all keys' events.
const HISTORY_READERS_MAX: usize = 16;
/// Maximum key watches per client that include lease renewals. Each can carry tens of thousands a second.
const RENEWAL_WATCHES_MAX: usize = 32;
/// Timeout of a linearizable read, after which it fails with `NoLeader`.
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// How long a task waits for this replica to apply an entry that the leader has committed.
pub const APPLY_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout of a query relayed to another member. It is long because a timeout may close the connection
/// between the two members, which also carries requests to save keys' files.
const RELAY_TIMEOUT: Duration = Duration::from_secs(30);
/// Total timeout of a TCP connect to another controller, across all its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the DNS cache is refreshed for the URLs of other members and of `--forward-auth`.
const LOOK_AHEAD_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct App(Arc<AppState>);

pub struct AppState {
    pub store: Store,
    pub settings: Settings,
    pub wakeups: Wakeups,
    pub key_feed: KeyFeed,
    pub closed_sessions: ClosedSessions,
    pub proposals: Proposals,
    /// The built-in store for files.
    pub copies: Arc<BuiltInStore>,
    /// The latest task that makes this cluster the owner of the built-in file store, as after a restore.
    pub take_over: Mutex<Option<TakeOverTask<()>>>,
    pub take_over_plan: Mutex<Option<TakeOverTask<holdfast_api::files_copies::TakeOverPlan>>>,
    pub drones: Arc<DroneCache>,
    pub sessions: LiveSessions,
    pub clocks: DroneClocks,
    pub metrics: Metrics,
    pub probers: Probers,
    pub proxies: ConnectedProxies,
    pub addresses: AddressFeed,
    pub usage: BackendUsage,
    pub leaders: SeenLeaders,
    pub writes: SeenWrites,
    pub fleet_health: HealthCache,
    pub certificate_health: HealthCache<CertificateVerdict>,
    pub failed_visits: SharedFailedVisits,
    pub machine_reports: MachineReports,
    pub names: watch::Receiver<ClusterNames>,
    pub http: reqwest::Client,
    /// Cancelled when this controller stops: streams, waiting requests and sessions end.
    pub stopping: CancellationToken,
    pub tasks: TaskTracker,
    pub open: OpenRequests,
    /// Per-client limit on connects, acquisitions and wakes in progress.
    pub connects: ClientLimit,
    pub status_streams: ClientLimit,
    pub key_watches: ClientLimit,
    pub renewal_watches: ClientLimit,
    pub log_readers: ClientLimit,
    pub history_readers: ClientLimit,
    /// Queues of the programs that wait for locks.
    pub turns: Turns,
    pub list_comparisons: Arc<Semaphore>,
    pub alarm_changes: Semaphore,
    cut_off: CutOff,
    cluster: OnceLock<ClusterRecord>,
}

/// A background task that makes this cluster the owner of the built-in file store, or prepares for that. It
/// outlives the requests that wait for it.
#[derive(Clone)]
pub struct TakeOverTask<T> {
    pub handle: tokio::task::AbortHandle,
    pub progress: Arc<Mutex<String>>,
    pub result: Shared<BoxFuture<'static, Result<T, Failure>>>,
}

impl Deref for App {
    type Target = AppState;

    fn deref(&self) -> &AppState {
        &self.0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees everything that was acknowledged before.
    Linearizable,
    /// The read sees this replica's applied state, which may be stale.
    Local,
}

/// Builds an HTTP client for other controllers or the `--forward-auth` service.
pub fn http_client(
    tls: Option<&ClientTls>,
    connect_timeout: Duration,
    timeout: Option<Duration>,
) -> reqwest::Client {
    let tls = tls.cloned().unwrap_or_else(ClientTls::without_cas);
    // Ignore redirects and proxy variables: only the configured URL may authorise a request.
    let mut client =
        holdfast_resolver::http::client(&tls, connect_timeout).redirect(Policy::none()).no_proxy();
    if let Some(timeout) = timeout {
        client = client.timeout(timeout);
    }
    #[expect(clippy::expect_used, reason = "it fails only for settings that this client does not have")]
    client.build().expect("an HTTP client")
}

/// Keeps resolving the names of the other members and of the `--forward-auth` service.
async fn keep_names_resolved(store: Store, forward_auth: Option<String>) {
    loop {
        let others = store.status().members.into_iter().filter(|member| member.id != store.id());
        others.filter_map(|member| member.url).chain(forward_auth.clone()).for_each(|url| prefetch_dns(&url));
        tokio::time::sleep(LOOK_AHEAD_INTERVAL).await;
    }
}

/// Restarts the timer for overdue machine reports after each outage. Machines cannot report without a leader.
async fn expect_reports(store: Store, writes: SeenWrites, reports: MachineReports) {
    let mut is_expecting = false;
    loop {
        is_expecting &= writes.silence() < Duration::from_millis(PAUSE_MS_MIN);
        if !is_expecting && let Ok(point) = store.linearizable(READ_DEADLINE).await {
            reports.begin(point.now_ms);
            is_expecting = true;
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

pub fn spawn_until(
    tasks: &TaskTracker,
    stopping: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    tasks.spawn(stopping.clone().run_until_cancelled_owned(task));
}

impl App {
    /// Starts the background tasks, which run until `stopping`. `connections` is the cap on open connections.
    pub fn start(
        store: Store,
        settings: Settings,
        connections: usize,
        stopping: CancellationToken,
    ) -> std::io::Result<Self> {
        let wakeups = Wakeups::default();
        let closed_sessions = ClosedSessions::default();
        store.listen({
            let wakeups = wakeups.clone();
            let closed_sessions = closed_sessions.clone();
            move |effects| {
                closed_sessions.follow(effects);
                wakeups.wake(effects);
            }
        });
        let tasks = TaskTracker::new();
        let metrics = Metrics::default();
        let proposals = Proposals::start(store.clone(), metrics.clone(), (&tasks, &stopping));
        let proxies = ConnectedProxies::default();
        spawn_until(&tasks, &stopping, proxies.clone().record(store.id(), proposals.proposer.clone()));
        spawn_until(
            &tasks,
            &stopping,
            keep_recording(store.clone(), proposals.proposer.clone(), proxies.clone()),
        );
        let addresses = AddressFeed::default();
        spawn_until(&tasks, &stopping, addresses.clone().run(store.clone(), wakeups.clone()));
        let open = OpenRequests::new(connections);
        let per_client = open.per_client(settings.connects_per_client);
        let limit = if per_client < settings.connects_per_client {
            "a share of its open files"
        } else {
            "--connects-per-client"
        };
        let leaders = SeenLeaders::new();
        spawn_until(&tasks, &stopping, leaders.clone().watch(store.clone()));
        let writes = SeenWrites::new();
        spawn_until(&tasks, &stopping, writes.clone().watch(store.clone()));
        let cut_off = CutOff::default();
        spawn_until(&tasks, &stopping, cut_off.clone().check(store.clone(), READ_DEADLINE));
        let key_feed = KeyFeed::new(store.clone());
        spawn_until(&tasks, &stopping, key_feed.clone().run(wakeups.clone()));
        let forward_auth = match &settings.access {
            Access::Forward(url) => Some(url.to_string()),
            Access::Open | Access::Owner | Access::Tokens { .. } => None,
        };
        spawn_until(&tasks, &stopping, keep_names_resolved(store.clone(), forward_auth));
        let (names, follow_names) = shared_settings::follow(settings.authority_dir.clone());
        spawn_until(&tasks, &stopping, follow_names);
        let machine_reports = MachineReports::default();
        if settings.authority_dir.is_some() {
            spawn_until(
                &tasks,
                &stopping,
                expect_reports(store.clone(), writes.clone(), machine_reports.clone()),
            );
        }
        let turns = Turns::default();
        store.hand_over_locks({
            let turns = turns.clone();
            move |command| turns.next_claim(command)
        });
        let copies =
            copies::start(&store, proposals.proposer.clone(), settings.files.clone(), stopping.clone())?;
        Ok(Self(Arc::new(AppState {
            copies,
            take_over: Mutex::default(),
            take_over_plan: Mutex::default(),
            http: http_client(settings.controllers_tls.as_ref(), CONNECT_TIMEOUT, None),
            connects: ClientLimit::new(per_client, ("connects in progress", limit)),
            status_streams: ClientLimit::new(per_client, ("status streams", limit)),
            key_watches: ClientLimit::new(per_client, ("watches", limit)),
            renewal_watches: ClientLimit::new(RENEWAL_WATCHES_MAX, ("watches with renewals", "fixed")),
            log_readers: ClientLimit::new(
                LOG_READERS_MAX,
                ("readers of output", "a quarter of what the drone has"),
            ),
            history_readers: ClientLimit::new(
                HISTORY_READERS_MAX,
                ("requests for lists of saves or holders", "fixed"),
            ),
            store,
            settings,
            wakeups,
            key_feed,
            closed_sessions,
            proposals,
            drones: Arc::default(),
            sessions: LiveSessions::default(),
            probers: Probers::default(),
            clocks: DroneClocks::default(),
            metrics,
            proxies,
            addresses,
            usage: BackendUsage::default(),
            leaders,
            writes,
            fleet_health: HealthCache::default(),
            certificate_health: HealthCache::default(),
            failed_visits: SharedFailedVisits::default(),
            machine_reports,
            names,
            stopping,
            tasks,
            open,
            turns,
            list_comparisons: Arc::new(Semaphore::new(LIST_COMPARISONS_MAX)),
            alarm_changes: Semaphore::new(ALARM_CHANGES_MAX),
            cut_off,
            cluster: OnceLock::new(),
        })))
    }

    /// Returns a controller's name as shown in handshakes and cluster states.
    pub fn controller_name(id: u64) -> String {
        format!("controller-{id}")
    }

    pub async fn propose(
        &self,
        command: Command,
        idempotency: Option<Idempotency>,
    ) -> Result<Answer, Failure> {
        Ok(self.proposals.proposer.propose(command, idempotency, PROPOSE_DEADLINE).await?)
    }

    pub async fn read(&self, consistency: Consistency) -> Result<ReadPoint, Failure> {
        match consistency {
            // Box the future, or it would bloat the future of every request handler that may read.
            Consistency::Linearizable => Ok(Box::pin(self.store.linearizable(READ_DEADLINE)).await?),
            Consistency::Local => Ok(self.store.local()),
        }
    }

    /// Reads linearizably after a write. Reports any failure as `OutcomeUnknown`, because `NoLeader` would
    /// wrongly tell the client that the write did not happen.
    pub async fn read_back(&self) -> Result<ReadPoint, Failure> {
        let unknown = |failure| Failure { kind: ApiErrorKind::OutcomeUnknown, ..failure };
        self.read(Consistency::Linearizable).await.map_err(unknown)
    }

    pub async fn drone_list(&self) -> Result<Arc<DroneList>, StateError> {
        self.drones.get(|| TimedView::of(self.store.local())).await
    }

    /// Reads backend `id` from the local state, or linearizably if this replica does not know it yet.
    pub async fn backend(&self, id: &str) -> Result<BackendRecord, Failure> {
        let mut backend = self.store.local().view.backend(id)?;
        if backend.is_none() {
            backend = self.read(Consistency::Linearizable).await?.view.backend(id)?;
        }
        backend.ok_or_else(|| Failure::unknown_backend(id))
    }

    /// Relays `query` to `member` and parses its JSON response. Returns `None` if `within` elapses first.
    pub async fn ask_member<T: DeserializeOwned>(
        &self,
        member: u64,
        query: Vec<u8>,
        within: Duration,
    ) -> Option<T> {
        let response = tokio::time::timeout(within, self.store.relay(member, query, RELAY_TIMEOUT)).await;
        serde_json::from_slice(&response.ok()??).ok()
    }

    pub fn leader_id(&self) -> Option<u64> {
        self.store.leader().borrow().as_ref().map(|leader| leader.id)
    }

    /// Waits until this controller leads. Returns false if its store has closed.
    pub async fn until_leader(&self) -> bool {
        let mut leader = self.store.leader();
        leader.wait_for(|leader| leader.as_ref().is_some_and(|it| it.id == self.store.id())).await.is_ok()
    }

    /// Resolves when this controller is found to have lost the majority.
    ///
    /// Do not use this to end status streams: a browser's `EventSource` gives up for good if its reconnect is
    /// refused. Other clients fail over by themselves.
    pub async fn cut_off(&self) {
        self.cut_off.noticed().await;
    }

    /// Resolves with an error for a waiting request when this controller stops or loses the majority.
    pub async fn interrupted(&self) -> Failure {
        tokio::select! {
            () = self.stopping.cancelled() => Failure::stopping(),
            () = self.cut_off() => Failure::new(
                ApiErrorKind::NoLeader,
                "this controller has lost contact with the majority and cannot tell whether the wait is over; nothing was done",
            ),
        }
    }

    /// Reads linearizably, waiting indefinitely for a leader. Fails only if this replica has stopped.
    pub async fn read_when_possible(&self) -> Result<ReadPoint, ReadError> {
        loop {
            match self.store.linearizable(READ_DEADLINE).await {
                Err(ReadError::NoLeader) => {}
                read => return read,
            }
        }
    }

    /// Returns the cluster record. Rereads it if `ttl_ms` exceeds the cached maximum ttl, which can rise.
    pub async fn cluster_for(&self, ttl_ms: Option<u64>) -> Result<Cow<'_, ClusterRecord>, Failure> {
        let is_enough = |cluster: &ClusterRecord| ttl_ms.is_none_or(|ms| ms <= cluster.ceiling_ms());
        let first = self.cluster().await?;
        if is_enough(first) {
            return Ok(Cow::Borrowed(first));
        }
        let mut latest = self.store.local().view.cluster()?;
        if !latest.as_ref().is_some_and(is_enough) {
            latest = self.read(Consistency::Linearizable).await?.view.cluster()?;
        }
        Ok(latest.map_or(Cow::Borrowed(first), Cow::Owned))
    }

    /// Returns the cached cluster record: lease durations and the key that encrypts connection tokens. Its
    /// maximum ttl may be stale; see [`Self::cluster_for`].
    pub async fn cluster(&self) -> Result<&ClusterRecord, Failure> {
        if let Some(cluster) = self.cluster.get() {
            return Ok(cluster);
        }
        let mut cluster = self.store.local().view.cluster()?;
        if cluster.is_none() {
            // This replica may lag behind the leader, so catch up and read again.
            cluster = self.read(Consistency::Linearizable).await?.view.cluster()?;
        }
        let cluster =
            cluster.ok_or_else(|| Failure::new(ApiErrorKind::NoLeader, "the cluster is not formed yet"))?;
        Ok(self.cluster.get_or_init(|| cluster))
    }
}
