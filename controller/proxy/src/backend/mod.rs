//! Per-backend state: usage tracking, and the pool of idle connections that [`forward`] uses.

pub(crate) mod forward;
pub(crate) mod tunnel;

use crate::http::request_body::RequestBody;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time between two reports to the controller that a backend is in use. It is the same in Plane's proxy.
const KEEP_ALIVE_MS: u64 = 7_000;
/// Idle timeout of pooled connections. It is short, since an open connection keeps a backend from being idle.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum idle time of a connection that is reused for a request that cannot be retried. It is short because
/// the request fails if the backend closes the idle connection just as the request is sent.
const IDLE_MAX_FOR_CHANGES: Duration = Duration::from_millis(500);
/// Maximum idle time of a connection that is reused for a request to a key's own host name. If the backend's
/// machine has died meanwhile, a request written to the old connection is lost. A new connection would fail
/// before anything is sent, so that the request could still go to the key's next backend.
const IDLE_MAX_FOR_KEYS: Duration = Duration::from_millis(50);

const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) sender: SendRequest<RequestBody>,
    /// The thread that runs the connection's task.
    pub(crate) worker: ThreadId,
}

#[derive(Debug)]
struct Idle {
    connection: Connection,
    since: Instant,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) id: String,
    pub(crate) address: SocketAddr,
    /// The number of requests in flight and upgraded connections.
    uses: AtomicUsize,
    /// Whether there was a request since the last keep-alive.
    was_used: AtomicBool,
    /// When the last keep-alive was sent, or [`NEVER`].
    kept_alive_ms: AtomicU64,
    /// The bytes of this backend's responses that are buffered until its files are saved.
    pub(crate) held_bytes: AtomicUsize,
    /// Cancelled when a controller reports that the backend has terminated.
    pub(crate) ended: CancellationToken,
    ending: Mutex<CancellationToken>,
    /// The idle connections, most recently used last.
    idle: Mutex<Vec<Idle>>,
}

impl Backend {
    pub(crate) fn new(id: String, address: SocketAddr) -> Self {
        Self {
            id,
            address,
            uses: AtomicUsize::new(0),
            was_used: AtomicBool::new(false),
            kept_alive_ms: AtomicU64::new(NEVER),
            held_bytes: AtomicUsize::new(0),
            ended: CancellationToken::new(),
            ending: Mutex::default(),
            idle: Mutex::default(),
        }
    }

    pub(crate) fn uses(&self) -> usize {
        self.uses.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_use(&self) {
        self.uses.fetch_add(1, Ordering::Relaxed);
        self.was_used.store(true, Ordering::Relaxed);
    }

    pub(crate) fn end_use(&self) {
        self.was_used.store(true, Ordering::Relaxed);
        self.uses.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns whether a keep-alive is due, and if so records it as sent.
    pub(crate) fn take_keep_alive(&self, now_ms: u64) -> bool {
        let last_ms = self.kept_alive_ms.load(Ordering::Relaxed);
        if last_ms != NEVER && now_ms.saturating_sub(last_ms) < KEEP_ALIVE_MS {
            return false;
        }
        let was_used = self.was_used.swap(false, Ordering::Relaxed);
        let is_used = was_used || self.uses() > 0;
        if is_used {
            self.kept_alive_ms.store(now_ms, Ordering::Relaxed);
        }
        is_used
    }

    /// Makes a keep-alive due at once. If the backend has terminated, the controller's reply will say so.
    pub(crate) fn forget_keep_alive(&self) {
        self.kept_alive_ms.store(NEVER, Ordering::Relaxed);
    }

    /// Returns a token that is cancelled when the backend must get no more key URL requests.
    pub(crate) fn ending(&self) -> CancellationToken {
        self.ending.lock().clone()
    }

    /// Unmarks the backend as about to end, because a controller has routed a key URL to it again.
    pub(crate) fn set_serving(&self) {
        let mut ending = self.ending.lock();
        if ending.is_cancelled() {
            *ending = CancellationToken::new();
        }
    }

    pub(crate) fn set_ended(&self) {
        self.ended.cancel();
        self.set_ending();
    }

    /// Marks the backend as about to end. Closes its idle connections, which its drone would count as use.
    pub(crate) fn set_ending(&self) {
        self.ending().cancel();
        self.idle.lock().clear();
    }

    /// Takes an idle connection. If the request `is_repeatable`, an older connection is acceptable.
    pub(crate) fn take_connection(&self, is_repeatable: bool) -> Option<Connection> {
        self.take_idle(if is_repeatable { IDLE_MAX } else { IDLE_MAX_FOR_CHANGES })
    }

    /// Takes a connection that was used a moment ago, for a request to a key's host name. If there is none,
    /// closes the older ones: they would block a new connection if the backend serves only one at a time.
    pub(crate) fn take_fresh_connection(&self) -> Option<Connection> {
        let fresh = self.take_idle(IDLE_MAX_FOR_KEYS);
        if fresh.is_none() || self.ending.lock().is_cancelled() {
            self.idle.lock().clear();
            return None;
        }
        fresh
    }

    /// Takes a connection that has been idle for at most `idle_max`, preferably one of this thread. Another
    /// thread's is better than a new one, since a backend may serve only one connection at a time.
    fn take_idle(&self, idle_max: Duration) -> Option<Connection> {
        let worker = thread::current().id();
        let now = Instant::now();
        let mut idle = self.idle.lock();
        let old = idle.partition_point(|waiting| now.duration_since(waiting.since) > idle_max);
        while idle.len() > old {
            let own = idle.iter().rposition(|waiting| waiting.connection.worker == worker);
            let index = own.filter(|index| *index >= old).unwrap_or(idle.len() - 1);
            let connection = idle.remove(index).connection;
            if connection.sender.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    /// Returns a connection to the pool, if `permits` allows another idle connection.
    pub(crate) fn return_connection(&self, connection: Connection, permits: &Arc<Semaphore>) {
        let mut idle = self.idle.lock();
        if connection.sender.is_closed() || self.ending.lock().is_cancelled() {
            return;
        }
        if let Ok(permit) = permits.clone().try_acquire_owned() {
            idle.push(Idle { connection, since: Instant::now(), _permit: permit });
        }
    }

    pub(crate) fn close_idle(&self) {
        let mut idle = self.idle.lock();
        let old = idle.partition_point(|waiting| waiting.since.elapsed() > IDLE_MAX);
        idle.drain(..old);
    }
}
