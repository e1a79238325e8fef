//! Serves HTTP/1 with limits on the number of connections and on their idle time.
//!
//! `axum::serve` has no such bounds: silent connections would take every open file of the process, and the replica's
//! storage and peers would fail for want of them.
//!
//! - A connection *waits* while its client has not sent a whole request, head and body. Otherwise it is busy.
//! - A waiting connection is closed after [`IDLE_TIMEOUT`], counted from when it was opened, from the end of its last
//!   response or from the end of a request's head. So a client that sends its request byte by byte gains no time.
//!   A body gains time as it arrives, and loses none while its handler has not begun to read it.
//! - When all slots are taken, a new connection gets the slot of the one that has waited longest, so requests
//!   are served at once however many clients are silent. If all are busy, the new connection is closed, and
//!   its client tries another controller.
//! - A connection keeps its slot until its socket is closed, also after an upgrade.
//! - With TLS a connection also waits during its handshake.

use crate::server::client_stream::{EarlyBytes, Socket};
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::ConnectInfo;
use bytes::Bytes;
use holdfast_tls::tcp::{self, TcpKeepalive};
use holdfast_tls::{ServerTls, Stream, explain};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Idle timeout of a connection. It exceeds the 90 s for which HTTP clients commonly pool connections, since
/// a request that races with the close has an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Each byte of a body extends the idle deadline by this much, so that an upload of 1 kB/s survives.
const TIME_PER_BODY_BYTE: Duration = Duration::from_millis(1);
/// Maximum size of a request's head, and of the read-ahead buffer.
const HEAD_BYTES_MAX: usize = 64 * 1024;
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);
/// Upper limit on connections, enough for all drones, streams, watches and waiting connects.
const CONNECTIONS_MAX: u64 = 49_152;
/// Lower limit on connections, however low the open-file limit is.
const CONNECTIONS_MIN: u64 = 16;
/// A connection is closed after this time if its peer accepts no data or is gone.
const GONE_TIMEOUT: Duration = Duration::from_secs(30);

/// A request extension that marks a connection opened by the user who runs this controller.
#[derive(Clone, Copy)]
pub struct FromOwner;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub connections: usize,
    pub idle: Duration,
}

impl Limits {
    /// Derives the limits from the process's open-file limit, less the files reserved for the Raft replica.
    pub fn of_process() -> Self {
        let limit = holdfast_raft_store::open_files::limit();
        let left = limit.saturating_sub(holdfast_raft_store::open_files::reserve(limit));
        let connections = left.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX);
        Self { connections: usize::try_from(connections).unwrap_or(usize::MAX), idle: IDLE_TIMEOUT }
    }
}

/// Serves `router` until `stopping` is cancelled, then drains requests, but not upgraded connections.
pub async fn serve(
    listener: TcpListener,
    tls: Option<ServerTls>,
    router: Router,
    limits: Limits,
    stopping: CancellationToken,
) {
    let slots = Arc::new(Semaphore::new(limits.connections));
    let all = Arc::new(Connections { limits, slots, waiting: Mutex::default() });
    let tasks = TaskTracker::new();
    let mut refusals = Refusals::default();
    let probes = TcpKeepalive::new().with_time(GONE_TIMEOUT / 3).with_interval(GONE_TIMEOUT / 6);
    for id in 0.. {
        let report = |error| refusals.add(&format_args!("it can't be accepted: {error}"));
        let (stream, from) = tokio::select! {
            accepted = tcp::accept(&listener, report) => accepted,
            () = stopping.cancelled() => break,
        };
        let Some(slot) = all.slot().await else {
            refusals.add(&format_args!("all {} connections are in use", limits.connections));
            continue;
        };
        tcp::set_options(&stream, &probes, GONE_TIMEOUT);
        let owner = holdfast_sockets::is_from_owner(&stream).then_some(FromOwner);
        let early = Arc::new(EarlyBytes::default());
        let socket = Socket::new(stream, early.clone(), slot);
        let connection = Arc::new(Connection::new(id, all.clone()));
        let tls = tls.clone();
        let router = router.clone();
        let stopping = stopping.clone();
        tasks.spawn(async move {
            let Some(stream) = secure(socket, from, tls.as_ref(), &connection, &stopping).await else {
                return;
            };
            serve_connection(stream, from, owner, early, router, connection, stopping).await;
        });
    }
    drop(listener);
    tasks.close();
    tasks.wait().await;
}

#[derive(Default)]
struct Refusals {
    count: u64,
    logged: Option<Instant>,
}

impl Refusals {
    fn add(&mut self, why: &dyn std::fmt::Display) {
        self.count += 1;
        if self.logged.is_none_or(|at| at.elapsed() >= COMPLAIN_EVERY) {
            tracing::warn!(count = self.count, %why, "refused connections");
            *self = Self { count: 0, logged: Some(Instant::now()) };
        }
    }
}

struct Connections {
    limits: Limits,
    slots: Arc<Semaphore>,
    /// The idle connections, by deadline and id.
    waiting: Mutex<BTreeMap<(Instant, u64), Arc<Notify>>>,
}

impl Connections {
    /// Takes a slot for a new connection, evicting the longest-idle connection if there is none.
    async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return Some(slot);
        }
        let (_, evicted) = self.waiting.lock().pop_first()?;
        evicted.notify_one();
        tokio::time::timeout(EVICTION_TIMEOUT, self.slots.clone().acquire_owned()).await.ok()?.ok()
    }
}

struct Connection {
    id: u64,
    all: Arc<Connections>,
    /// When the connection times out waiting for its client. `None` while it is busy.
    deadline: Mutex<Option<Instant>>,
    /// Set until the handler first reads the body, as while an upload waits for a permit.
    is_body_unread: AtomicBool,
    evicted: Arc<Notify>,
}

impl Connection {
    fn new(id: u64, all: Arc<Connections>) -> Self {
        let this = Self {
            id,
            all,
            deadline: Mutex::default(),
            is_body_unread: AtomicBool::new(false),
            evicted: Arc::default(),
        };
        this.begin_waiting();
        this
    }

    fn begin_waiting(&self) {
        self.set_deadline(Some(Instant::now() + self.all.limits.idle));
    }

    fn note_body(&self, bytes: usize) {
        let gained = TIME_PER_BODY_BYTE.saturating_mul(u32::try_from(bytes).unwrap_or(u32::MAX));
        if let Some(deadline) = self.deadline() {
            self.set_deadline(Some((deadline + gained).min(Instant::now() + self.all.limits.idle)));
        }
    }

    fn stop_waiting(&self) {
        self.is_body_unread.store(false, Relaxed);
        self.set_deadline(None);
    }

    fn set_deadline(&self, deadline: Option<Instant>) {
        let before = std::mem::replace(&mut *self.deadline.lock(), deadline);
        if before == deadline {
            return;
        }
        let mut waiting = self.all.waiting.lock();
        if let Some(before) = before {
            waiting.remove(&(before, self.id));
        }
        if let Some(deadline) = deadline {
            waiting.insert((deadline, self.id), self.evicted.clone());
        }
    }

    fn deadline(&self) -> Option<Instant> {
        *self.deadline.lock()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.set_deadline(None);
    }
}

/// A request body that marks its connection as busy once it is fully read.
struct RequestBody {
    body: Incoming,
    connection: Arc<Connection>,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let is_first = self.connection.is_body_unread.swap(false, Relaxed);
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_ready() && self.body.is_end_stream() {
            self.connection.stop_waiting();
            return frame;
        }
        if is_first {
            self.connection.begin_waiting();
        }
        let frame = ready!(frame);
        match &frame {
            Some(Ok(frame)) => self.connection.note_body(frame.data_ref().map_or(0, Bytes::len)),
            Some(Err(_)) => {}
            None => self.connection.stop_waiting(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that marks its connection as idle once it is written.
struct ResponseBody {
    body: Body,
    connection: Arc<Connection>,
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.connection.begin_waiting();
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs the TLS handshake, if TLS is on. Returns `None` on failure, eviction, timeout or shutdown.
async fn secure(
    socket: Socket,
    from: SocketAddr,
    tls: Option<&ServerTls>,
    connection: &Connection,
    stopping: &CancellationToken,
) -> Option<Stream<Socket>> {
    let Some(tls) = tls else { return Some(Stream::Plain(socket)) };
    let until = connection.deadline()?;
    let accepted = tokio::select! {
        accepted = crate::server::tls::accept(tls, socket) => accepted,
        () = connection.evicted.notified() => return None,
        () = tokio::time::sleep_until(until) => return None,
        () = stopping.cancelled() => return None,
    };
    let refused = |error: &io::Error| {
        let why = explain(error).unwrap_or_else(|| error.to_string());
        tracing::debug!(%from, why, "a TLS handshake has failed");
    };
    accepted.inspect_err(refused).ok()
}

async fn serve_connection(
    socket: Stream<Socket>,
    from: SocketAddr,
    owner: Option<FromOwner>,
    early: Arc<EarlyBytes>,
    router: Router,
    connection: Arc<Connection>,
    stopping: CancellationToken,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        let connection = connection.clone();
        if request.body().is_end_stream() {
            connection.stop_waiting();
        } else {
            connection.is_body_unread.store(true, Relaxed);
            connection.begin_waiting();
        }
        request.extensions_mut().insert(ConnectInfo(from));
        request.extensions_mut().insert(early.clone());
        if let Some(owner) = owner {
            request.extensions_mut().insert(owner);
        }
        let response = router.call(request.map(|body| RequestBody { body, connection: connection.clone() }));
        async move {
            let response: Response<Body> = response.await?;
            connection.stop_waiting();
            Ok::<_, !>(response.map(|body| ResponseBody { body, connection }))
        }
    });
    let mut http = http1::Builder::new();
    let serving = http.max_buf_size(HEAD_BYTES_MAX).serve_connection(TokioIo::new(socket), service);
    let mut serving = pin!(serving.with_upgrades());
    let idle = connection.all.limits.idle;
    let mut timer = pin!(tokio::time::sleep(idle));
    let mut stopped = false;
    loop {
        tokio::select! {
            // Poll the connection first, so that a request that has arrived wins over closing it.
            biased;
            served = &mut serving => {
                if let Err(error) = served {
                    tracing::debug!(%from, %error, "a connection ended");
                }
                break;
            }
            () = connection.evicted.notified() => if connection.deadline().is_some() { break },
            () = &mut timer => match connection.deadline() {
                Some(_) if connection.is_body_unread.load(Relaxed) => {
                    timer.as_mut().reset(Instant::now() + idle);
                }
                Some(deadline) if deadline <= Instant::now() => break,
                Some(deadline) => timer.as_mut().reset(deadline),
                // The connection is busy, so its next deadline is at least one idle timeout away.
                None => timer.as_mut().reset(Instant::now() + idle),
            },
            () = stopping.cancelled(), if !stopped => {
                stopped = true;
                serving.as_mut().graceful_shutdown();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::{any, get, post};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    struct Server {
        addr: SocketAddr,
        /// Counts requests for `/slow`, and heads of those for `/upload`, that have arrived.
        arrived: Arc<Semaphore>,
        /// Lets such a request end.
        finish: Arc<Semaphore>,
        stopping: CancellationToken,
        served: tokio::task::JoinHandle<()>,
    }

    async fn start(connections: usize) -> Server {
        start_with(Limits { connections, idle: TEST_TIMEOUT * 2 }).await
    }

    async fn start_with(limits: Limits) -> Server {
        start_secure(limits, None).await
    }

    async fn start_secure(limits: Limits, tls: Option<ServerTls>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let arrived = Arc::new(Semaphore::new(0));
        let finish = Arc::new(Semaphore::new(0));
        let slow = {
            let arrived = arrived.clone();
            let finish = finish.clone();
            async move |_: Bytes| {
                arrived.add_permits(1);
                finish.acquire().await.unwrap().forget();
                "slow"
            }
        };
        let upload = {
            let arrived = arrived.clone();
            async move |body: Body| {
                arrived.add_permits(1);
                axum::body::to_bytes(body, usize::MAX).await.unwrap()
            }
        };
        let queued = {
            let finish = finish.clone();
            async move |body: Body| {
                finish.acquire().await.unwrap().forget();
                axum::body::to_bytes(body, usize::MAX).await.unwrap().len().to_string()
            }
        };
        let router = Router::new()
            .route("/queued", post(queued))
            .route("/", get(|| async { "fast" }))
            .route("/slow", any(slow))
            .route("/upload", post(upload));
        let stopping = CancellationToken::new();
        let served = tokio::spawn(serve(listener, tls, router, limits, stopping.clone()));
        Server { addr, arrived, finish, stopping, served }
    }

    impl Server {
        /// A connection whose request has arrived and is not answered.
        async fn busy(&self) -> TcpStream {
            self.begin(b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n").await
        }

        /// A connection that has sent the head of a request, and none of the five bytes of its body.
        async fn uploading(&self) -> TcpStream {
            self.begin(b"POST /upload HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\n").await
        }

        async fn begin(&self, head: &[u8]) -> TcpStream {
            let mut stream = TcpStream::connect(self.addr).await.unwrap();
            stream.write_all(head).await.unwrap();
            self.arrived.acquire().await.unwrap().forget();
            stream
        }

        async fn ask(&self) -> String {
            let mut stream = TcpStream::connect(self.addr).await.unwrap();
            // The connection may be closed already.
            let _ = stream.write_all(REQUEST).await;
            read(&mut stream).await
        }
    }

    /// What comes back; nothing if the connection is closed.
    async fn read(stream: &mut TcpStream) -> String {
        let mut answer = vec![0; 4096];
        let read = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut answer)).await.unwrap();
        String::from_utf8_lossy(&answer[..read.unwrap_or(0)]).into_owned()
    }

    #[tokio::test]
    async fn idle_connections_give_way_and_busy_ones_do_not() {
        let server = start(4).await;
        let mut busy = server.busy().await;
        let mut idle = Vec::new();
        for _ in 0..20 {
            idle.push(TcpStream::connect(server.addr).await.unwrap());
        }
        assert!(server.ask().await.ends_with("fast"));
        assert_eq!(read(&mut idle[0]).await, "", "the first idle one was closed");
        server.finish.add_permits(1);
        assert!(read(&mut busy).await.ends_with("slow"));
        server.stopping.cancel();
        server.served.await.unwrap();
    }

    #[tokio::test]
    async fn a_connection_too_many_is_closed_while_all_are_busy() {
        let server = start(2).await;
        let mut busy = [server.busy().await, server.busy().await];
        assert_eq!(server.ask().await, "");
        server.finish.add_permits(2);
        for stream in &mut busy {
            assert!(read(stream).await.ends_with("slow"));
        }
        assert!(server.ask().await.ends_with("fast"));
    }

    #[tokio::test]
    async fn a_connection_whose_body_never_comes_gives_way() {
        let server = start(2).await;
        let mut silent = [server.uploading().await, server.uploading().await];
        assert!(server.ask().await.ends_with("fast"));
        assert_eq!(read(&mut silent[0]).await, "", "the one that waited longest was closed");
        silent[1].write_all(b"hello").await.unwrap();
        assert!(read(&mut silent[1]).await.ends_with("hello"));
    }

    #[tokio::test]
    async fn a_request_with_a_body_is_busy_once_it_has_arrived() {
        let server = start(1).await;
        let mut stream =
            server.begin(b"POST /slow HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhello").await;
        assert_eq!(server.ask().await, "");
        server.finish.add_permits(1);
        assert!(read(&mut stream).await.ends_with("slow"));
    }

    /// A spare connection of a client's pool, which was never used, lives as long as a used one.
    #[tokio::test]
    async fn silent_connections_are_closed_after_one_time_for_all() {
        let idle = Duration::from_millis(300);
        let server = start_with(Limits { connections: 9, idle }).await;
        let ends_after = async |sent: &[u8]| {
            let begun = Instant::now();
            let mut stream = TcpStream::connect(server.addr).await.unwrap();
            stream.write_all(sent).await.unwrap();
            let mut received = Vec::new();
            tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut received)).await.unwrap().unwrap();
            assert_eq!(received.ends_with(b"fast"), sent == REQUEST);
            begun.elapsed()
        };
        let begun_head = &REQUEST[..REQUEST.len() - 1];
        for sent in [b"", begun_head, REQUEST] {
            assert!(ends_after(sent).await >= idle);
        }
    }

    #[tokio::test]
    async fn an_upload_may_queue_and_be_slow_but_not_trickle() {
        let idle = Duration::from_millis(500);
        let server = start_with(Limits { connections: 9, idle }).await;
        let upload = async |piece: &[u8]| {
            let mut stream = TcpStream::connect(server.addr).await.unwrap();
            let length = 20 * piece.len();
            let head = format!("POST /queued HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            tokio::time::sleep(2 * idle).await;
            server.finish.add_permits(1);
            for _ in 0..20 {
                tokio::time::sleep(idle / 10).await;
                // The connection may be closed already.
                let _ = stream.write_all(piece).await;
            }
            read(&mut stream).await
        };
        assert!(upload(&[0; 1000]).await.ends_with("20000"));
        assert_eq!(upload(&[0]).await, "");
    }

    #[test]
    fn idle_connections_outlive_the_pools_of_http_clients() {
        let client_pool_timeout = Duration::from_secs(90);
        assert!(Limits::of_process().idle > client_pool_timeout);
    }

    /// A client that stalls in its TLS handshake yields its slot, and gets the usual timeout.
    #[tokio::test]
    async fn silent_tls_handshakes_give_way_and_end() {
        let dir = tempfile::tempdir().unwrap();
        let until = std::time::SystemTime::now() + TEST_TIMEOUT * 60;
        let (authority, ca) = holdfast_tls::authority::Authority::create(until).unwrap();
        let issued = authority.issue(&["127.0.0.1"], until).unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let certificate = write("cert", &issued.certificate);
        let key = write("key", &issued.key);
        let files = holdfast_tls::ServerFiles { certificate, key, client_ca: None };
        let client = holdfast_tls::ClientTls::new(Some(&write("ca", &ca.certificate)), None).unwrap();
        let idle = Duration::from_secs(2);
        let tls = ServerTls::load(files, &[b"http/1.1"]).unwrap();
        let server = start_secure(Limits { connections: 2, idle }, Some(tls)).await;
        let mut silent = [connect(&server).await, connect(&server).await];
        let begun = Instant::now();

        let mut stream = client.connect("127.0.0.1", connect(&server).await).await.unwrap();
        stream.write_all(REQUEST).await.unwrap();
        let mut answer = vec![0; 4096];
        let read = stream.read(&mut answer).await.unwrap();
        assert!(answer[..read].ends_with(b"fast"));
        assert_eq!(self::read(&mut silent[0]).await, "", "the one that waited longest was closed");
        assert!(begun.elapsed() < idle);
        assert_eq!(self::read(&mut silent[1]).await, "");
        assert!(begun.elapsed() >= idle / 2);
    }

    async fn connect(server: &Server) -> TcpStream {
        TcpStream::connect(server.addr).await.unwrap()
    }
}
