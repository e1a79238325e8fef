//! Dials peers, and sends requests over RPC connections.

use super::certificates;
use super::contacts::Problem;
use super::endpoint::Endpoint;
use super::frames::{Frames, HELLO_TIMEOUT, rpc_frame, write_queued};
use super::opening::{OpenError, open, open_member};
use super::wire::{Bind, Greeting, Mode, Opening, OpeningReply, Refusal, Reply, Request, Versions};
use crate::election::pulse::Pulse;
use crate::identity::address::host;
use crate::identity::naming::{DiskIdentity, Naming};
use crate::raft::types::Member;
use crate::system::boot_clock::{boot_ms, since_ms};
use bytes::Bytes;
use futures::StreamExt;
use holdfast_tables::codec::{decode, encode};
use holdfast_tls::PeerTls;
use holdfast_types::PendingRequests;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Most requests that are queued for writing on one connection.
const WRITE_QUEUE_MAX: usize = 1024;

/// When a caller gives up on a request, the connection is closed if nothing has arrived on it for this long.
const SILENCE_MS_MAX: u64 = 1_500;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The request never left this node.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have reached the peer.
    #[error("no answer: {0}")]
    NoAnswer(String),
}

pub struct Connection {
    pub frames: Frames,
    pub versions: Versions,
}

/// A process's response to a request for its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identified {
    pub identity: DiskIdentity,
    /// `None` if the process has no member id yet.
    pub naming: Option<Naming>,
    pub versions: Versions,
}

/// Connects to a member at its recorded address or an address it was seen at, and does the handshake.
pub async fn connect(
    endpoint: &Endpoint,
    target: u64,
    node: &Member,
    mode: Mode,
) -> Result<Connection, String> {
    dial_with(endpoint, target, node, &endpoint.sightings.hints(target, &node.peer_addr), mode).await
}

/// Like [`connect`], but tries only the address in `node`.
pub async fn dial(endpoint: &Endpoint, target: u64, node: &Member, mode: Mode) -> Result<Connection, String> {
    dial_with(endpoint, target, node, &[], mode).await
}

async fn dial_with(
    endpoint: &Endpoint,
    target: u64,
    node: &Member,
    hints: &[SocketAddr],
    mode: Mode,
) -> Result<Connection, String> {
    let addr = &node.peer_addr;
    let dial = endpoint.contacts.begin_dial();
    within_time(addr, async {
        let mut hello = endpoint.greeting(Opening::Hello(endpoint.hello(target, node, mode)));
        endpoint.other_clusters.tell(target, &mut hello);
        let names = certificates::names(&endpoint.me.cluster_id, target, [addr.as_str()]);
        let opened = open_member((addr, hints), node.identity, endpoint.tls.as_ref(), &names, &hello).await;
        let opened = opened.map_err(|error| {
            if let OpenError::Tls(why) = &error {
                let why = format!("member {} cannot connect to {why}", endpoint.me.id);
                endpoint.contacts.dialled(target, dial, Some(Problem::Refuses(why)));
            }
            error.to_string()
        });
        let (frames, greeting) = opened?;
        endpoint.greeted(target, &greeting);
        endpoint.other_clusters.learn(&endpoint.me.cluster_id, target, addr, &greeting);
        let Greeting { versions, content: reply, .. } = greeting;
        match reply {
            OpeningReply::Welcome { identity, starts, url } => {
                let answer = (identity, &starts, url.as_str());
                endpoint.welcomed((target, node), dial, &versions, answer)?;
                Ok(Connection { frames, versions })
            }
            OpeningReply::Refused(Refusal::Waiting(identity)) => {
                let naming = endpoint.name_for((target, node), dial, identity)?;
                ask(addr, endpoint.tls.as_ref(), Opening::Bind(Bind { identity, naming })).await?;
                Err(format!("{addr} has just been named member {target}"))
            }
            OpeningReply::Refused(refusal) => Err(endpoint.was_refused((target, node), dial, &refusal)),
            OpeningReply::Identified { .. } => Err(format!("{addr} sent an unexpected response to a hello")),
        }
    })
    .await
}

/// Sends an `Identify` or a `Bind` to the process at `addr`, and returns its current identity.
pub async fn ask(addr: &str, tls: Option<&PeerTls>, question: Opening) -> Result<Identified, String> {
    within_time(addr, async {
        let opened = open(addr, tls, vec![host(addr)], &Greeting::new(question)).await;
        let (_, Greeting { versions, content, .. }) = opened.map_err(|error| error.to_string())?;
        match content {
            OpeningReply::Identified { identity, naming } => Ok(Identified { identity, naming, versions }),
            OpeningReply::Refused(refusal) => Err(format!("{addr}: {refusal}")),
            OpeningReply::Welcome { .. } => Err(format!("{addr} responded as if to a hello")),
        }
    })
    .await
}

async fn within_time<T>(addr: &str, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(HELLO_TIMEOUT, work)
        .await
        .map_err(|_| format!("{addr} did not respond within {} ms", HELLO_TIMEOUT.as_millis()))?
}

struct Live {
    /// Ends the connection's task when it is cancelled or dropped.
    cancel: DropGuard,
    writes: mpsc::Sender<Bytes>,
    pending: Arc<Mutex<PendingRequests<oneshot::Sender<Reply>>>>,
    heard_boot_ms: Arc<AtomicU64>,
    closed: Arc<AtomicBool>,
}

/// Multiplexes requests to one peer over one connection, which is opened lazily and reopened if it breaks.
pub struct RpcClient {
    endpoint: Arc<Endpoint>,
    target: u64,
    node: Member,
    /// The current connection. The lock is held while connecting.
    live: Arc<tokio::sync::Mutex<Option<Arc<Live>>>>,
}

impl RpcClient {
    pub fn new(endpoint: Arc<Endpoint>, target: u64, node: Member) -> Self {
        Self { endpoint, target, node, live: Arc::default() }
    }

    /// Sends a request and waits for its response. `timeout` includes the time to connect.
    pub async fn request(&self, request: &Request, timeout: Duration) -> Result<Reply, RpcError> {
        let began = tokio::time::Instant::now();
        let live = tokio::time::timeout(timeout, self.live())
            .await
            .map_err(|_| RpcError::NotSent("connecting took too long".into()))?
            .map_err(RpcError::NotSent)?;
        let (sender, reply) = oneshot::channel();
        let id = live.pending.lock().insert(sender);
        let _forget = Forget { live: &live, id };
        let frame = rpc_frame(id, &encode(request));
        let exchange = async {
            live.writes
                .send(frame)
                .await
                .map_err(|_| RpcError::NotSent("the connection has just broken".into()))?;
            reply.await.map_err(|_| RpcError::NoAnswer("the connection broke".into()))
        };
        match tokio::time::timeout_at(began + timeout, exchange).await {
            Ok(result) => result,
            Err(_) => {
                live.close_if_silent();
                Err(RpcError::NoAnswer(format!("nothing was received within {} ms", timeout.as_millis())))
            }
        }
    }

    pub async fn exchange(&self, pulse: Pulse, timeout: Duration) -> Option<Pulse> {
        match self.request(&Request::Pulse(pulse), timeout).await.ok()? {
            Reply::Pulse(pulse) => Some(pulse),
            _ => None,
        }
    }

    /// Returns true if the connection is closed and the peer's host refuses a new one.
    pub async fn is_refused(&self) -> bool {
        if self.live.lock().await.as_ref().is_some_and(|live| !live.closed.load(Ordering::Acquire)) {
            return false;
        }
        let connected = holdfast_resolver::connect(&self.node.peer_addr).await;
        connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    async fn live(&self) -> Result<Arc<Live>, String> {
        let mut slot = self.live.clone().lock_owned().await;
        if let Some(live) = slot.as_ref()
            && !live.closed.load(Ordering::Acquire)
        {
            return Ok(live.clone());
        }
        *slot = None;
        let endpoint = self.endpoint.clone();
        let target = self.target;
        let node = self.node.clone();
        // Connect in a task, so that the next request gets the connection even if this caller gives up.
        let connecting = tokio::spawn(async move {
            let live = Arc::new(start(connect(&endpoint, target, &node, Mode::Rpc).await?));
            *slot = Some(live.clone());
            Ok(live)
        });
        connecting.await.map_err(|error| error.to_string())?
    }
}

pub struct RpcClients {
    endpoint: Arc<Endpoint>,
    clients: Mutex<HashMap<u64, Arc<RpcClient>>>,
}

impl RpcClients {
    pub fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { endpoint, clients: Mutex::default() }
    }

    /// Returns the client for `target`, replacing it if the member's address or disk has changed.
    pub fn get(&self, target: u64, node: Member) -> Arc<RpcClient> {
        let mut clients = self.clients.lock();
        match clients.get(&target) {
            Some(client) if client.node == node => client.clone(),
            _ => {
                let client = Arc::new(RpcClient::new(self.endpoint.clone(), target, node));
                clients.insert(target, client.clone());
                client
            }
        }
    }
}

impl Live {
    /// Closes a connection that has long been silent and may be dead. The next request opens a new one.
    fn close_if_silent(&self) {
        if since_ms(self.heard_boot_ms.load(Ordering::Relaxed)) >= SILENCE_MS_MAX {
            self.closed.store(true, Ordering::Release);
            self.cancel.token().cancel();
        }
    }
}

/// A guard that unregisters a pending request when its caller finishes or is cancelled.
struct Forget<'a> {
    live: &'a Live,
    id: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        let given_up = self.live.pending.lock().remove(self.id).is_some();
        if given_up {
            self.live.close_if_silent();
        }
    }
}

fn start(Connection { frames, .. }: Connection) -> Live {
    let (sink, mut stream) = frames.split();
    let (writes, queue) = mpsc::channel::<Bytes>(WRITE_QUEUE_MAX);
    let live = Live {
        writes,
        pending: Arc::default(),
        heard_boot_ms: Arc::new(AtomicU64::new(boot_ms())),
        closed: Arc::default(),
        cancel: CancellationToken::new().drop_guard(),
    };
    let pending = live.pending.clone();
    let heard = live.heard_boot_ms.clone();
    let closed = live.closed.clone();
    let cancel = live.cancel.token().clone();
    let reader = async move {
        while let Some(Ok(frame)) = stream.next().await {
            heard.store(boot_ms(), Ordering::Relaxed);
            let Some((id, body)) = frame.split_first_chunk::<8>() else { break };
            let Ok(reply) = decode::<Reply>(body) else { break };
            let waiting = pending.lock().remove(u64::from_le_bytes(*id));
            if let Some(waiting) = waiting {
                let _ = waiting.send(reply);
            }
        }
    };
    let pending = live.pending.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = reader => {}
            _ = write_queued(sink, queue) => {}
            () = cancel.cancelled() => {}
        }
        closed.store(true, Ordering::Release);
        // Dropping the senders fails all pending requests.
        pending.lock().clear();
    });
    live
}

#[cfg(test)]
mod tests {
    use super::super::frames::reply;
    use super::super::opening::Openings;
    use super::*;
    use crate::cluster_view::membership::MembershipView;
    use crate::identity::naming::{Disk, Me, Starts};
    use futures::SinkExt;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    /// For how long the first request waits.
    const SHORT_TIMEOUT: Duration = Duration::from_millis(80);

    fn disk() -> Disk {
        let mut starts = Starts::default();
        starts.begin();
        Disk { identity: DiskIdentity::random(), starts }
    }

    /// Accepts one connection, is slow to say hello, and then answers every request.
    async fn busy_peer(listener: TcpListener, disk: Disk) {
        let (socket, from) = listener.accept().await.unwrap();
        let (mut frames, _) = Openings::default().receive(socket, from).await.unwrap();
        tokio::time::sleep(3 * SHORT_TIMEOUT).await;
        let Disk { identity, starts } = disk;
        let welcome = OpeningReply::Welcome { identity, starts, url: String::new() };
        reply(&mut frames, Greeting::new(welcome)).await.unwrap();
        while let Some(Ok(request)) = frames.next().await {
            let mut answer = request[..8].to_vec();
            answer.extend(encode(&Reply::MayLead(true)));
            frames.send(Bytes::from(answer)).await.unwrap();
        }
    }

    /// Otherwise a candidate would reconnect at each attempt, and never get the vote of a busy peer.
    #[tokio::test]
    async fn a_request_that_gave_up_leaves_its_connection_to_the_next() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_addr = listener.local_addr().unwrap().to_string();
        let peer = disk();
        let node = Member { peer_addr, identity: peer.identity };
        tokio::spawn(busy_peer(listener, peer));
        let me = Me { id: 1, cluster_id: "c".into(), disk: disk() };
        let endpoint = Endpoint::new(me, String::new(), MembershipView::new(watch::Sender::default()));
        let clients = RpcClients::new(Arc::new(endpoint));
        let ask = |timeout| {
            let client = clients.get(2, node.clone());
            async move { client.request(&Request::MayLead, timeout).await }
        };
        assert!(matches!(ask(SHORT_TIMEOUT).await, Err(RpcError::NotSent(_))));
        assert_eq!(ask(HELLO_TIMEOUT).await, Ok(Reply::MayLead(true)));
    }
}
