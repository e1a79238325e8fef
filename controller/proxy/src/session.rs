//! The WebSocket session with one controller at a time. Clients' connections survive its reconnects.
//!
//! ```text
//!   routes ──questions──▶ writer ──▶ any controller that is ready
//!     ▲    ──keep-alives─▶              │
//!     └──────────answers─── reader ◀────┘
//! ```
//!
//! A lookup has no timeout, since its response comes only when the backend is ready. Instead the proxy
//! monitors the controller, and disconnects if it is partitioned from the others.
//!
//! A proxy that requests saves of backends' files reconnects to the Raft leader, since the drones are
//! connected there and a follower would relay each request. It uses the old session until the new one opens.

use crate::http::response::ProxyError;
use crate::proxy::Proxy;
use crate::routing::route_table::Valid;
use crate::test_ports;
use futures::StreamExt;
use futures::stream::{SplitSink, SplitStream};
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::drone::{ControllerHandshake, VersionInfo};
use holdfast_api::message;
use holdfast_api::proxy::{
    HOLDERS_MAX, MessageFromProxy, MessageToProxy, NoRoute, ProxyHandshake, RouteInfoRequest, TokenHolder,
};
use holdfast_link::discovery::{Discovery, Message, Purpose, Socket, SocketError, frame, receive, send};
use holdfast_link::interfaces;
use holdfast_types::names::is_same_cluster;
use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::{info, warn};

/// Time between two pings, and between two checks for keep-alives that are due.
const TICK: Duration = Duration::from_secs(1);
/// How often the proxy tells the controller whose tokens are in use, to learn of revocations.
const IN_USE_INTERVAL: Duration = Duration::from_secs(3);
const READY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const INTERFACES_INTERVAL: Duration = Duration::from_secs(2);
const UNDELIVERED_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of diagnostic reports and port tests that are in progress or queued for the writer.
const DIAGNOSTICS_MAX: usize = 8;
/// The proxy disconnects from a controller that fails this many consecutive readiness checks.
const NOT_READY_MAX: u32 = 2;
const BACKOFF: Backoff = Backoff::from_ms(50, 1_000);
/// A session that lasts this long resets the reconnection backoff.
const SETTLED: Duration = Duration::from_secs(1);
/// Maximum size of a controller's message. A route's user data is limited to a few KiB.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, thiserror::Error)]
enum End {
    #[error("{0}")]
    Socket(#[from] SocketError),
    #[error("the controller cannot serve requests")]
    NotReady,
}

struct Opened {
    url: String,
    socket: Socket,
    handshake: ControllerHandshake,
    /// The interface addresses that the proxy sent in its handshake.
    interfaces: BTreeSet<IpAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenReason {
    NoSession,
    MoveToLeader,
}

pub(crate) struct Session {
    pub(crate) name: String,
    pub(crate) listen: SocketAddr,
    pub(crate) discovery: Discovery,
    pub(crate) proxy: Arc<Proxy>,
}

impl Session {
    pub(crate) async fn run(self) {
        let mut backoff = BACKOFF;
        loop {
            let begun = Instant::now();
            for url in self.discovery.candidates().await {
                match self.open(&url, OpenReason::NoSession).await {
                    Err(error) => {
                        self.discovery.avoid(&url);
                        self.discovery.log_failure(&url, &error);
                    }
                    Ok(opened) => {
                        let (url, end) = self.keep(opened).await;
                        self.discovery.avoid(&url);
                        self.proxy.routes().end_session(self.proxy.now_ms());
                        warn!(controller = url, "session lost: {end}");
                        break;
                    }
                }
            }
            if begun.elapsed() >= SETTLED {
                backoff.reset();
            }
            sleep(jittered(backoff.next_pause(), rand::random())).await;
        }
    }

    /// Serves `opened` and any sessions that replace it. Returns the last one's URL and why it ended.
    async fn keep(&self, mut opened: Opened) -> (String, End) {
        loop {
            let url = opened.url.clone();
            opened = tokio::select! {
                end = self.serve(opened) => return (url.clone(), end),
                next = self.open_at_leader(&url) => next,
            };
        }
    }

    /// Waits until this proxy requests file saves while `url` is not the leader, then connects to the leader.
    async fn open_at_leader(&self, url: &str) -> Opened {
        loop {
            let requests = self.proxy.saves.request_count();
            sleep(LEADER_CHECK_INTERVAL).await;
            if self.proxy.saves.request_count() > requests
                && let Some(leader) = self.discovery.better_than(url).await
            {
                match self.open(&leader, OpenReason::MoveToLeader).await {
                    Ok(opened) => return opened,
                    Err(error) => {
                        info!(controller = leader, "cannot move to the leader; staying at {url}: {error}");
                        self.discovery.avoid(&leader);
                    }
                }
            }
        }
    }

    async fn open(&self, url: &str, occasion: OpenReason) -> Result<Opened, End> {
        // Refuse a controller that has no leader. It could resolve no routes, and being connected to it would
        // keep the proxy from falling back to its stale cached routes.
        if !self.discovery.is_ready(url).await {
            return Err(End::NotReady);
        }
        let purpose = Purpose {
            cluster: &self.proxy.cluster,
            socket: "proxy-socket",
            message_bytes_max: MESSAGE_BYTES_MAX,
            // When moving to the leader, first test that the network path to it carries large packets, so
            // that a working session is not replaced by a broken one.
            needs_large_packets: occasion == OpenReason::MoveToLeader,
        };
        let certificates_cursor = match occasion {
            OpenReason::NoSession => self.proxy.certificates.as_ref().and_then(|it| it.cursor()),
            // Request all certificates: the old session may still deliver updates, making the cursor stale.
            OpenReason::MoveToLeader => None,
        };
        let greeting = ProxyHandshake {
            version: VersionInfo::current(),
            name: self.name.clone(),
            saves: true,
            saves_always: true,
            reach: true,
            listen: Some(self.listen),
            interfaces: read_interfaces().await,
            certificates: self.proxy.certificates.is_some(),
            certificates_cursor,
        };
        let (socket, handshake) = self.discovery.open_socket(url, purpose, &greeting).await?;
        Ok(Opened { url: url.to_owned(), socket, handshake, interfaces: greeting.interfaces })
    }

    async fn serve(&self, Opened { url, socket, handshake, interfaces }: Opened) -> End {
        let url = url.as_str();
        let (latest_interfaces, interfaces) = watch::channel(interfaces);
        info!(controller = url, name = handshake.name, "connected");
        let lease_ms = handshake.lease.map(|lease| lease.expiry_ms);
        self.proxy.routes().begin_session(lease_ms, self.proxy.now_ms());
        let updated = Notify::new();
        let (sink, stream) = socket.split();
        let (latest_probe, probes) = watch::channel(0);
        let (latest_reach, reach) = watch::channel(None);
        let reply = |found| drop(latest_reach.send_replace(frame(&MessageFromProxy::Reach(found))));
        let (diagnostics, queued) = mpsc::channel(DIAGNOSTICS_MAX);
        tokio::select! {
            end = self.write(sink, reach, interfaces, queued) => end.into(),
            never = self.report_undelivered(&diagnostics) => match never {},
            never = follow_interfaces(latest_interfaces) => match never {},
            never = self.report_certificates(&diagnostics, &updated) => match never {},
            end = self.read(stream, latest_probe, &diagnostics, &updated) => end.into(),
            never = self.discovery.serve_probes(url, probes, reply) => match never {},
            end = self.watch(url) => end,
        }
    }

    async fn write(
        &self,
        mut sink: SplitSink<Socket, Message>,
        mut reach: watch::Receiver<Option<Message>>,
        mut interfaces: watch::Receiver<BTreeSet<IpAddr>>,
        mut diagnostics: mpsc::Receiver<MessageFromProxy>,
    ) -> SocketError {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reports = interval(IN_USE_INTERVAL);
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unreported: Vec<TokenHolder> = Vec::new();
        let saves = &self.proxy.saves;
        let mut unanswered = saves.in_flight();
        loop {
            let mut frames = Vec::new();
            tokio::select! {
                () = self.proxy.questions.notified() => {}
                () = saves.is_due.notified() => {}
                Ok(()) = reach.changed() => frames.extend(reach.borrow_and_update().clone()),
                Some(message) = diagnostics.recv() => frames.extend(frame(&message)),
                Ok(()) = interfaces.changed() => {
                    let addresses = interfaces.borrow_and_update().clone();
                    frames.extend(frame(&MessageFromProxy::Interfaces(addresses)));
                }
                _ = reports.tick(), if unreported.is_empty() => {
                    unreported = self.proxy.routes().holders_in_use(self.proxy.now_ms());
                }
                // Report the tokens in use one chunk at a time, so that route lookups do not wait long.
                () = ready(()), if !unreported.is_empty() => {
                    let holders = unreported.split_off(unreported.len().saturating_sub(HOLDERS_MAX));
                    frames.extend(frame(&MessageFromProxy::InUse(holders)));
                }
                _ = ticks.tick() => {
                    saves.expire(Instant::now());
                    frames.push(Message::Ping(Vec::new().into()));
                    let now_ms = self.proxy.now_ms();
                    let mut routes = self.proxy.routes();
                    routes.ask_again(now_ms);
                    let due = routes.take_keep_alives(now_ms);
                    frames.extend(due.into_iter().filter_map(|id| frame(&MessageFromProxy::KeepAlive(id))));
                }
            }
            let requests = unanswered.drain(..).chain(saves.take_requests());
            frames.extend(requests.filter_map(|request| frame(&MessageFromProxy::SaveRequest(request))));
            let questions = self.proxy.routes().take_questions();
            for token in questions {
                let token = token.as_ref().to_owned();
                frames.extend(frame(&MessageFromProxy::RouteInfoRequest(RouteInfoRequest { token })));
            }
            if let Err(error) = send(&mut sink, frames).await {
                return error;
            }
        }
    }

    async fn read(
        &self,
        mut stream: SplitStream<Socket>,
        latest_probe: watch::Sender<u64>,
        diagnostics: &mpsc::Sender<MessageFromProxy>,
        updated: &Notify,
    ) -> SocketError {
        loop {
            let text = match receive(&mut stream).await {
                Ok(text) => text,
                Err(error) => return error,
            };
            match message::read(text.as_str()) {
                Ok(MessageToProxy::RouteInfoResponse { token, route_info, reason }) => {
                    let found = match route_info {
                        Some(route) if is_same_cluster(&route.cluster, &self.proxy.cluster) => Ok(*route),
                        Some(_) => Err(ProxyError::WrongHost),
                        None => Err(ProxyError::from(reason)),
                    };
                    let now_ms = self.proxy.now_ms();
                    self.proxy.routes().answered(&token, found, now_ms);
                }
                Ok(MessageToProxy::BackendRemoved { backend }) => {
                    self.proxy.routes().remove_backend(&backend);
                }
                Ok(MessageToProxy::BackendEnding { backend }) => self.proxy.routes().drain_backend(&backend),
                // Keep the previous reason why a lookup waits if a newer controller sends an unknown one.
                Ok(MessageToProxy::KeyWaits { reason: NoRoute::Other, .. }) => {}
                Ok(MessageToProxy::KeyWaits { token, reason }) => {
                    self.proxy.routes().set_reason(&token, ProxyError::from(Some(reason)));
                }
                Ok(MessageToProxy::TokenValid { token, user, expires_in_ms, allowed_origins }) => {
                    self.proxy.routes().validated(&token, Valid { user, expires_in_ms, allowed_origins });
                }
                Ok(MessageToProxy::SaveResponse { id, saved }) => self.proxy.saves.responded(id, saved),
                Ok(MessageToProxy::Close(holders)) => self.proxy.routes().close(&holders),
                Ok(MessageToProxy::ClusterAliases(aliases)) => *self.proxy.aliases.write() = aliases,
                Ok(MessageToProxy::ProbeControllers { id }) => {
                    latest_probe.send_replace(id);
                }
                Ok(MessageToProxy::TryTestPorts(request)) => {
                    // Drop the request if too many are in progress. The controller reports the missing reply.
                    if let Ok(reply) = diagnostics.clone().try_reserve_owned() {
                        tokio::spawn(test_ports::try_all(request, reply));
                    }
                }
                Ok(MessageToProxy::Certificates(update)) => {
                    if let Some(certificates) = &self.proxy.certificates {
                        certificates.apply(update);
                        updated.notify_one();
                    }
                }
                // Ignore this reply: only the Plane project's proxies order their own certificates.
                Ok(MessageToProxy::CertManagerResponse(_)) => {}
                // A newer controller may send unknown messages. They may hold tokens, so they are not logged.
                Err(error) => {
                    warn!("failed to parse a controller's message: {error}");
                    if let Some(token) = MessageToProxy::answered_token(text.as_str()) {
                        self.proxy.routes().answered(
                            &token,
                            Err(ProxyError::UnreadableRoute),
                            self.proxy.now_ms(),
                        );
                    }
                }
            }
        }
    }

    async fn report_undelivered(&self, diagnostics: &mpsc::Sender<MessageFromProxy>) -> ! {
        let mut was_empty = true;
        loop {
            let report = self.proxy.undelivered.report(std::time::Instant::now());
            if !(was_empty && report.is_empty()) {
                was_empty = report.is_empty();
                let _ = diagnostics.send(MessageFromProxy::Undelivered(report)).await;
            }
            sleep(UNDELIVERED_INTERVAL).await;
        }
    }

    /// Reports the certificates' state after each update from the controller, and then on every change.
    async fn report_certificates(&self, diagnostics: &mpsc::Sender<MessageFromProxy>, updated: &Notify) -> ! {
        let Some(certificates) = &self.proxy.certificates else { pending().await };
        updated.notified().await;
        loop {
            let report = certificates.report();
            let _ = diagnostics.send(MessageFromProxy::Certificates(report.clone())).await;
            while timeout(TICK, updated.notified()).await.is_err() && certificates.report() == report {}
        }
    }

    /// Returns once the controller stops being ready. Polling it also refreshes the list of controllers.
    async fn watch(&self, url: &str) -> End {
        let mut checks = interval(READY_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut not_ready = 0;
        while not_ready < NOT_READY_MAX {
            checks.tick().await;
            not_ready = if self.discovery.is_ready(url).await { 0 } else { not_ready + 1 };
        }
        End::NotReady
    }
}

/// Lists the machine's addresses on a blocking thread, since the kernel can stall while it changes a link.
async fn read_interfaces() -> BTreeSet<IpAddr> {
    tokio::task::spawn_blocking(interfaces::addresses).await.unwrap_or_default()
}

async fn follow_interfaces(latest: watch::Sender<BTreeSet<IpAddr>>) -> ! {
    loop {
        sleep(INTERFACES_INTERVAL).await;
        let addresses = read_interfaces().await;
        // Ignore an empty list, which means that the read failed, for example for lack of file descriptors.
        if !addresses.is_empty() && *latest.borrow() != addresses {
            latest.send_replace(addresses);
        }
    }
}
