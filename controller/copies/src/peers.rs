//! Sends requests to the other members' replicas, on two connections each: for small messages and for bulk.
//!
//! An unresponsive member ties up only its own [`Window`], and so a bounded amount of memory.

use crate::error::{ReplicaError, Result};
use crate::raft::{Channel, RaftNode};
use crate::wire::SizeClass::{self, Bulk};
use crate::wire::{BUFFER_BYTES, Frame, Reply, Request};
use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_types::PendingRequests;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::BufReader;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) const SMALL_REQUESTS_MAX: usize = 128;
const BULK_REQUESTS_MAX: usize = 2;
/// How long a replica works on a request. The caller disconnects after a further [`REPLY_MARGIN`].
pub(crate) const WORK_TIMEOUT: Duration = Duration::from_secs(15);
const REPLY_MARGIN: Duration = Duration::from_secs(15);
/// The cooldown after a failed connect. Requests fail at once during it, and during the next attempt.
const DIAL_PAUSE: Duration = Duration::from_millis(100);

pub(crate) type Replied = (Reply, Bytes);

/// Bounds the requests in flight to one replica.
pub(crate) struct Window(Arc<Semaphore>);

impl Window {
    pub fn new(class: SizeClass) -> Self {
        Self(Arc::new(Semaphore::new(if class == Bulk { BULK_REQUESTS_MAX } else { SMALL_REQUESTS_MAX })))
    }

    /// Waits for a slot, then runs `request` to completion even if the caller is cancelled. The request is
    /// boxed because each enclosing future would copy its kilobytes again.
    pub async fn run(&self, request: BoxFuture<'static, Result<Replied>>) -> Result<Replied> {
        let permit = self.0.clone().acquire_owned().await;
        let task = tokio::spawn(async move {
            let _permit = permit;
            request.await
        });
        task.await.unwrap_or_else(|error| Err(ReplicaError::Failed(error.to_string())))
    }
}

struct Connection {
    frames: mpsc::UnboundedSender<Frame<Request>>,
    pending: Mutex<PendingRequests<oneshot::Sender<Replied>>>,
    closed: CancellationToken,
}

impl Connection {
    fn start(channel: Box<dyn Channel>) -> Arc<Self> {
        let (frames, queue) = mpsc::unbounded_channel::<Frame<Request>>();
        let this = Arc::new(Self { frames, pending: Mutex::default(), closed: CancellationToken::new() });
        let connection = this.clone();
        tokio::spawn(async move {
            let (reader, writer) = tokio::io::split(channel);
            let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
            let read = async {
                while let Ok(Frame { number, message, payload }) = Frame::read(&mut reader).await {
                    let waiting = connection.pending.lock().remove(number);
                    drop(waiting.map(|waiting| waiting.send((message, payload))));
                }
            };
            tokio::select! {
                biased;
                () = read => {}
                _ = Frame::write_queued(queue, writer) => {}
                () = connection.closed.cancelled() => {}
            }
            connection.closed.cancel();
        });
        this
    }

    async fn exchange(&self, message: Request, payload: Bytes) -> Result<Replied> {
        let (sender, reply) = oneshot::channel();
        let number = self.pending.lock().insert(sender);
        // Ignore a failed send: the connection is then closed, which the wait below reports.
        let _ = self.frames.send(Frame { number, message, payload });
        match timeout(WORK_TIMEOUT + REPLY_MARGIN, self.closed.run_until_cancelled(reply)).await {
            Ok(Some(Ok((Reply::Refused(error), _)))) => Err(error),
            Ok(Some(Ok(replied))) => Ok(replied),
            Ok(_) => Err(ReplicaError::Unreachable("the connection has broken".into())),
            Err(_) => {
                self.closed.cancel();
                Err(ReplicaError::silent())
            }
        }
    }
}

struct Link {
    window: Window,
    /// The current connection. The lock is held while connecting.
    connection: tokio::sync::Mutex<Option<Arc<Connection>>>,
    /// The time and error of the last attempt to connect, if it failed.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Link {
    async fn connection(&self, raft: &dyn RaftNode, member: u64) -> Result<Arc<Connection>> {
        let failure = self.failure.lock().clone();
        let mut slot = match (failure, self.connection.try_lock()) {
            (Some((at, why)), free) if free.is_err() || at.elapsed() < DIAL_PAUSE => {
                return Err(ReplicaError::Unreachable(why));
            }
            (_, Ok(slot)) => slot,
            (_, Err(_)) => {
                let slot = self.connection.lock().await;
                let failure = self.failure.lock().clone();
                failure.map_or(Ok(slot), |(_, why)| Err(ReplicaError::Unreachable(why)))?
            }
        };
        if let Some(connection) = slot.as_ref().filter(|it| !it.closed.is_cancelled()) {
            return Ok(connection.clone());
        }
        let connected = raft.connect(member).await;
        *self.failure.lock() = connected.as_ref().err().map(|why| (Instant::now(), why.clone()));
        Ok(slot.insert(Connection::start(connected.map_err(ReplicaError::Unreachable)?)).clone())
    }
}

pub(crate) struct Peers {
    pub raft: Arc<dyn RaftNode>,
    links: Mutex<HashMap<(u64, SizeClass), Arc<Link>>>,
    last_source: AtomicU64,
}

impl Peers {
    pub fn new(raft: Arc<dyn RaftNode>) -> Self {
        Self { raft, links: Mutex::default(), last_source: 0.into() }
    }

    pub async fn request(&self, member: u64, request: Request, payload: Bytes) -> Result<Replied> {
        let class = request.size_class(&payload);
        let new = || {
            Arc::new(Link { window: Window::new(class), connection: None.into(), failure: Mutex::default() })
        };
        let link = self.links.lock().entry((member, class)).or_insert_with(new).clone();
        let used = link.clone();
        let raft = self.raft.clone();
        let exchange = async move { used.connection(&*raft, member).await?.exchange(request, payload).await };
        link.window.run(Box::pin(exchange)).await
    }

    /// Returns the other members, starting with the member that served the last read.
    pub fn sources(&self) -> Result<Vec<u64>> {
        let mut others = self.raft.members()?;
        others.retain(|member| *member != self.raft.id());
        others.sort_by_key(|member| *member != self.last_source.load(Relaxed));
        Ok(others)
    }

    pub fn note_source(&self, member: u64) {
        self.last_source.store(member, Relaxed);
    }
}
