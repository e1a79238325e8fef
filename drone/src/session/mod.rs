//! The session with a controller: a WebSocket that reconnects when it is lost.
//!
//! ```text
//!   agent ──MessageFromDrone──▶ [queue] ──▶ writer ──▶ controller (the leader, if it can be reached)
//!     ▲                            heartbeats, pings ──▲     │
//!     └──────SessionEvent─────────────────── reader ◀────────┘
//! ```
//!
//! The drone leaves and then avoids a controller that closes the socket, is silent, or does not answer
//! renewals. It also moves from a follower to a reachable leader that it does not avoid. The old session is
//! used until the new one is open, since in a slow cluster an urgent response may still arrive on it.

pub mod test_port;
mod writer;

use crate::channels::event::{Event, SessionEvent};
use crate::files::{FilesKeeper, take_job};
use futures::{FutureExt, StreamExt};
use holdfast_agent::{DroneClock, RenewalWait};
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::bulk;
use holdfast_api::drone::{
    BackendsDigest, CLOSE_BAD_MESSAGE, CLOSE_DECLARED_LOST, CLOSE_GO_ELSEWHERE, CLOSE_NAME_TAKEN,
    ClusterAddresses, ControllerHandshake, DroneHandshake, HEARTBEAT_MS_MAX, Heartbeat, MessageFromDrone,
    MessageToDrone, VersionInfo, heartbeat_ms,
};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::{DroneCondition, Offer};
use holdfast_link::discovery::{
    Discovery, Message, Purpose, Socket, SocketError, frame, percent_encoded, receive_frame, send,
};
use holdfast_link::flow_control::{BadPart, Parts};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use test_port::TestPortRequest;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use writer::{Backlog, Writer};

const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// The number of checks for an overdue lease renewal within one response timeout.
const RENEWAL_CHECKS: u32 = 6;
/// Minimum timeout for opening a session. A controller can take 1.8 s to register a new session, which
/// replaces the drone's current one. If the drone gave up sooner, it could be left with neither.
const OPEN_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff::from_ms(20, 1_000);
/// A session that lasts this long resets the reconnect backoff.
const SETTLED: Duration = Duration::from_secs(1);
/// Capacity of the queue to the controller. An overflow ends the session, so no session skips a message.
const QUEUE_MAX: usize = 32_768;
/// Maximum message size: a spawn holds an executable of up to [`BODY_BYTES_MAX`], plus other fields.
const MESSAGE_BYTES_MAX: usize = 2 * BODY_BYTES_MAX;

#[derive(Debug, Clone)]
pub struct Identity {
    pub name: String,
    pub cluster: String,
    pub pool: String,
    /// The drone's labels and its limit on backends.
    pub offer: Offer,
    /// A random id of this run of the process.
    pub incarnation: String,
    /// Identifies the data directory (`data_id.rs`).
    pub data_id: String,
}

pub fn heartbeat_interval(renew_ms: Option<u64>) -> Duration {
    Duration::from_millis(renew_ms.map_or(HEARTBEAT_MS_MAX, heartbeat_ms))
}

#[derive(Debug, thiserror::Error)]
enum End {
    #[error("{0}")]
    Socket(#[from] SocketError),
    #[error("{0}")]
    BadPart(#[from] BadPart),
    #[error("more than {QUEUE_MAX} messages are queued")]
    Full,
    #[error("the drone is stopping")]
    Stopping,
}

/// A socket that has completed its handshake.
struct Opened {
    url: String,
    socket: Socket,
    handshake: ControllerHandshake,
    /// Watches the drone's health. It signals only changes since the value that the handshake sent.
    condition: watch::Receiver<DroneCondition>,
}

/// A summary of the drone's backends for the session, published by the event loop after each step.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holdings {
    /// The least time that any key has between when its lease renewal is due and when its backend is asked to
    /// terminate (the soft deadline). The session's timeouts scale with it.
    pub renewal_room_ms: Option<u64>,
    /// A hash of the drone's backends. The next handshake sends it, so that a controller with the same view
    /// can resume the session without a full list of the backends.
    pub digest: Option<BackendsDigest>,
}

pub struct Session {
    identity: Identity,
    clock: DroneClock,
    discovery: Discovery,
    inputs: mpsc::Sender<Event>,
    session: u64,
    renewal_wait: Mutex<RenewalWait>,
    /// The timeout that last expired while opening a session, or zero after a success. A retry doubles it.
    timed_out_after: Mutex<Duration>,
    holdings: watch::Receiver<Holdings>,
    /// The results of the drone's health checks, which the session reports.
    pub(crate) condition: watch::Receiver<DroneCondition>,
    /// The backends' IP, which each handshake sends to ask which ports there proxies may still route to.
    /// `None` once a controller has answered. Until then, every new session must list all backends.
    asks_ports_at: Mutex<Option<IpAddr>>,
    /// If set, the session requests the cluster's addresses and publishes them here, for isolated backends.
    pub(crate) addresses: Option<watch::Sender<Option<ClusterAddresses>>>,
    pub(crate) test_port: Option<mpsc::Sender<TestPortRequest>>,
    /// Handles messages about keys' files without the event loop. Each write that is saved takes a request
    /// and a reply, and routing those through the loop would add two thread switches and a step of the agent.
    pub(crate) files: Option<Arc<FilesKeeper>>,
}

impl Session {
    /// Creates a session that sends events to `inputs`. With `ip`, it asks the controller which ports at that
    /// address proxies may still route to.
    pub fn new(
        identity: Identity,
        ip: Option<IpAddr>,
        clock: DroneClock,
        discovery: Discovery,
        inputs: mpsc::Sender<Event>,
        holdings: watch::Receiver<Holdings>,
    ) -> Self {
        Self {
            identity,
            clock,
            discovery,
            inputs,
            session: 0,
            renewal_wait: Mutex::default(),
            timed_out_after: Mutex::default(),
            holdings,
            condition: watch::channel(DroneCondition::default()).1,
            asks_ports_at: Mutex::new(ip),
            addresses: None,
            test_port: None,
            files: None,
        }
    }

    fn room_ms(&self) -> Option<u64> {
        self.holdings.borrow().renewal_room_ms
    }

    fn first_timeout(&self) -> Duration {
        Duration::from_millis(RenewalWait::first_timeout_ms(self.room_ms()))
    }

    /// Maintains a session, reconnecting as needed, until `stop` is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut backoff = BACKOFF;
        while !stop.is_cancelled() {
            self.discovery.set_fallback_timeout(self.first_timeout());
            let candidates = self.discovery.candidates().await;
            if candidates.is_empty() {
                debug!("no controller answers");
            }
            for url in candidates {
                let started = Instant::now();
                let previous_session = self.session;
                let (url, end) = match self.open(&url, false).await {
                    Ok(opened) => self.keep(opened, &stop).await,
                    Err(error) => (url, error.into()),
                };
                match &end {
                    End::Stopping => return,
                    End::Socket(SocketError::Closed { code: CLOSE_NAME_TAKEN, .. }) => {
                        warn!(
                            controller = url,
                            name = self.identity.name,
                            "another drone has this name: {end}"
                        );
                        backoff.skip_to_max();
                    }
                    // Every controller would refuse for these reasons, so do not switch away from this one.
                    End::Socket(SocketError::Closed {
                        code: CLOSE_DECLARED_LOST | CLOSE_BAD_MESSAGE,
                        ..
                    }) => {
                        warn!(controller = url, "session refused: {end}");
                    }
                    // The attempt failed before a session began, so try the next known controller at once.
                    _ if self.session == previous_session => {
                        self.discovery.log_failure(&url, &end);
                        self.discovery.avoid(&url);
                        continue;
                    }
                    End::Socket(SocketError::Closed { code: CLOSE_GO_ELSEWHERE, .. }) => {
                        info!(controller = url, "{end}");
                        self.discovery.avoid(&url);
                    }
                    _ => {
                        warn!(controller = url, "session lost: {end}");
                        self.discovery.avoid(&url);
                    }
                }
                if started.elapsed() >= SETTLED {
                    backoff.reset();
                }
                break;
            }
            let pause = jittered(backoff.next_pause().min(self.first_timeout() / 2), rand::random());
            tokio::select! {
                () = sleep(pause) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Serves this session and any that the drone moves to. Returns the last one's URL and why it ended.
    async fn keep(&mut self, mut opened: Opened, stop: &CancellationToken) -> (String, End) {
        loop {
            let Opened { url, mut socket, handshake, condition } = opened;
            info!(controller = url, name = handshake.name, resumed = handshake.resumed, "connected");
            let heartbeat_every = heartbeat_interval(handshake.lease.map(|lease| lease.renew_ms));
            // Send a heartbeat before the agent learns of this session, since the deadlines of the keys that
            // the drone is then granted count from the heartbeat's time.
            if let Err(error) = send(&mut socket, self.heartbeat()).await {
                return (url, error.into());
            }
            let (sender, messages) = mpsc::channel(QUEUE_MAX);
            let (output_sender, output) = mpsc::channel(1);
            self.session += 1;
            self.renewal_wait.lock().new_session(self.clock.now_ms());
            let session = self.session;
            // Keep only a weak sender, so that the event loop can end the session by dropping the strong one.
            let replies = sender.downgrade();
            let connected = SessionEvent::Connected { session, handshake, sender, output: output_sender };
            if !self.tell(connected).await {
                return (url, End::Stopping);
            }
            let (sink, stream) = socket.split();
            let (latest_pong, pongs) = watch::channel(Vec::new());
            let writer = Writer {
                clock: self.clock,
                renewal_wait: &self.renewal_wait,
                heartbeat_every,
                messages,
                output,
                pongs,
                condition,
                backlog: Backlog::new(),
            };
            let (latest_probe, probes) = watch::channel(0);
            let probing = self.discovery.serve_probes(&url, probes, |found| {
                if let Some(replies) = replies.upgrade() {
                    // Drop the reply if the send queue is full. The controller that asked reports it missing.
                    let _ = replies.try_send(MessageFromDrone::Reach(found));
                }
            });
            let talk = async {
                tokio::select! {
                    end = writer.run(sink, stop) => end,
                    end = self.read(stream, latest_pong, latest_probe, &replies) => end,
                    never = probing => match never {},
                }
            };
            let next = self.until_moved(url.clone(), talk).await;
            let is_heard = self.tell(SessionEvent::Lost { session }).await;
            opened = match next {
                Ok(next) if is_heard => next,
                Err(ended) if is_heard => return ended,
                Ok(Opened { url, .. }) | Err((url, _)) => return (url, End::Stopping),
            };
        }
    }

    /// Sends an event to the event loop. Returns false if the loop has exited.
    async fn tell(&self, event: SessionEvent) -> bool {
        self.inputs.send(Event::Session(event)).await.is_ok()
    }

    /// Runs `talk`, the session at `url`, until it ends or a session with another controller is open. The
    /// drone moves if another controller is the leader, or if its lease renewals get no response in time.
    async fn until_moved(
        &self,
        url: String,
        talk: impl Future<Output = End>,
    ) -> Result<Opened, (String, End)> {
        tokio::pin!(talk);
        let mut backoff = BACKOFF;
        let mut pause = Duration::ZERO;
        loop {
            let (other, is_optional) = tokio::select! {
                end = &mut talk => return Err((url, end)),
                leader = self.watch_leader(&url) => (leader, true),
                other = sleep(pause).then(|()| self.watch_renewals(&url)) => (other, false),
            };
            // If the move is only to reach the leader, first test that the network path to `other` carries
            // large packets, so that a working session is not replaced by a broken one.
            let opening = self.open(&other, is_optional);
            tokio::pin!(opening);
            let error = tokio::select! {
                opened = &mut opening => match opened {
                    Ok(opened) => return Ok(opened),
                    Err(error) => error,
                },
                end = &mut talk => return match end {
                    End::Stopping => Err((url, end)),
                    // Registering the new session may be what closed the old one, so finish opening it.
                    _ => opening.await.map_err(|error| (other.clone(), error.into())),
                },
            };
            info!(controller = other, "staying at {url}: {error}");
            self.discovery.avoid(&other);
            pause = jittered(backoff.next_pause(), rand::random());
        }
    }

    /// Opens a session. The timeout derives from the shortest lease, and doubles each time it expires, so
    /// that a slow link can still connect.
    async fn open(&self, url: &str, needs_large_packets: bool) -> Result<Opened, SocketError> {
        let ip = self.asks_ports_at.lock().map(|ip| format!("&ip={ip}")).unwrap_or_default();
        let socket = format!("drone-socket?pool={}{ip}", percent_encoded(&self.identity.pool));
        let purpose = Purpose {
            cluster: &self.identity.cluster,
            socket: &socket,
            message_bytes_max: MESSAGE_BYTES_MAX,
            needs_large_packets,
        };
        let mut condition = self.condition.clone();
        let handshake = DroneHandshake {
            version: VersionInfo::current(),
            name: self.identity.name.clone(),
            incarnation: Some(self.identity.incarnation.clone()),
            data_id: Some(self.identity.data_id.clone()),
            offer: self.identity.offer.clone(),
            own_leases: true,
            backends_digest: self.holdings.borrow().digest,
            parts: true,
            condition: Some(condition.borrow_and_update().clone()),
            exec: true,
            exec_options: true,
            reach: true,
            addresses: self.addresses.is_some(),
        };
        let by_lease = Duration::from_millis(self.renewal_wait.lock().timeout_ms(self.room_ms()));
        let limit = OPEN_TIMEOUT_MIN.max(2 * by_lease.max(*self.timed_out_after.lock()));
        let opened = timeout(limit, self.discovery.open_socket(url, purpose, &handshake)).await;
        let (socket, handshake) = opened.map_err(|_| {
            if !needs_large_packets {
                *self.timed_out_after.lock() = limit;
            }
            SocketError::Handshake(format!("none within {limit:?}"))
        })??;
        *self.timed_out_after.lock() = Duration::ZERO;
        Ok(Opened { url: url.to_owned(), socket, handshake, condition })
    }

    fn heartbeat(&self) -> Option<Message> {
        frame(&MessageFromDrone::Heartbeat(Heartbeat { local_time: self.clock.now_ms() }))
    }

    async fn read(
        &self,
        mut stream: futures::stream::SplitStream<Socket>,
        latest_pong: watch::Sender<Vec<u8>>,
        latest_probe: watch::Sender<u64>,
        replies: &mpsc::WeakSender<MessageFromDrone>,
    ) -> End {
        if let Some(files) = &self.files {
            files.wait_for_session(replies).await;
        }
        let mut parts = Parts::new(MESSAGE_BYTES_MAX);
        loop {
            let decoded = match receive_frame(&mut stream).await {
                Ok(Message::Text(text)) => bulk::decode::<MessageToDrone>(text.as_str().as_bytes()),
                Ok(Message::Binary(part)) => match parts.join(&part) {
                    Ok(Some(bytes)) => bulk::decode(&bytes),
                    Ok(None) => continue,
                    Err(error) => return error.into(),
                },
                Ok(Message::Pong(payload)) => {
                    latest_pong.send_replace(payload.into());
                    continue;
                }
                Ok(_) => continue,
                Err(error) => return error.into(),
            };
            match decoded {
                Ok(MessageToDrone::RoutedPorts(routed)) => {
                    if self.inputs.send(Event::RoutedPorts(routed)).await.is_err() {
                        return End::Stopping;
                    }
                    // Stop asking which ports proxies still route to. The event loop delays their reuse
                    // before it handles any later spawn.
                    *self.asks_ports_at.lock() = None;
                }
                Ok(MessageToDrone::ClusterAddresses(list)) => {
                    if let Some(addresses) = &self.addresses {
                        addresses.send_replace(Some(list));
                    }
                }
                Ok(MessageToDrone::OpenTestPort { id }) => {
                    if let Some(test_port) = &self.test_port {
                        // If the task's queue is full, drop this. The controller reports the missing reply.
                        let _ = test_port.try_send(TestPortRequest { id, replies: replies.clone() });
                    }
                }
                Ok(MessageToDrone::FilesJob(job)) => {
                    if let Some(files) = &self.files {
                        take_job(files, job);
                    }
                }
                Ok(MessageToDrone::FilesReply(reply)) => {
                    if let Some(files) = &self.files {
                        files.take_reply(reply);
                    }
                }
                Ok(MessageToDrone::ProbeControllers { id }) => {
                    latest_probe.send_replace(id);
                }
                Ok(message) => {
                    if matches!(message, MessageToDrone::RenewKeysResponse(_)) {
                        self.renewal_wait.lock().answered(self.clock.now_ms());
                    }
                    if !self.tell(SessionEvent::Message { session: self.session, message }).await {
                        return End::Stopping;
                    }
                }
                // Skip a newer controller's unknown message. Do not log the error: it may quote a secret.
                Err(e) => warn!(
                    "cannot parse a controller's message: {:?} error at column {}",
                    e.classify(),
                    e.column()
                ),
            }
        }
    }

    /// Waits until a controller other than `url` leads, and returns its URL.
    async fn watch_leader(&self, url: &str) -> String {
        loop {
            // Add jitter, so that drones that lost their sessions together do not all move at once.
            sleep(jittered(LEADER_CHECK_INTERVAL, rand::random())).await;
            if let Some(leader) = self.discovery.better_than(url).await {
                info!(controller = url, "{leader} leads now");
                return leader;
            }
        }
    }

    /// Waits until a renewal is overdue, and returns another controller to try.
    async fn watch_renewals(&self, url: &str) -> String {
        let is_overdue = || self.renewal_wait.lock().is_overdue(self.clock.now_ms(), self.room_ms());
        loop {
            sleep(self.first_timeout() / RENEWAL_CHECKS).await;
            if self.room_ms().is_none() {
                // The drone holds no keys, so stop waiting for a response to any lease renewal.
                *self.renewal_wait.lock() = RenewalWait::default();
            }
            self.discovery.set_fallback_timeout(self.first_timeout());
            // Check again after the search, during which the response may have arrived.
            if is_overdue()
                && let Some(other) = self.discovery.alternative_to(url).await
                && is_overdue()
            {
                warn!(controller = url, "renewals get no response: moving to {other}");
                self.discovery.avoid(url);
                return other;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_stay_well_below_half_of_renew() {
        assert_eq!(heartbeat_interval(None), Duration::from_millis(1_500));
        assert_eq!(heartbeat_interval(Some(30_000)), Duration::from_millis(1_500));
        assert_eq!(heartbeat_interval(Some(600)), Duration::from_millis(100));
        assert_eq!(heartbeat_interval(Some(100)), Duration::from_millis(16));
    }
}
