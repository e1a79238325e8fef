//! An HTTP client that measures how much of a request has been delivered.
//!
//! A send buffer accepts megabytes at once, so only the kernel's count of acknowledged bytes shows an
//! upload's progress. reqwest does not expose a request's socket, so this client uses hyper's pool.

use crate::store::link::{Delivery, Link, Meter, STALL_TIMEOUT, Turn};
use crate::store::traffic::{Stall, Wait};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_tls::{ClientTls, Stream, tcp};
use http::{Extensions, Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::{CaptureConnection, Connected, Connection, capture_connection};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::error::Error;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::DropGuard;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Detects a dead connection in about 30 s, with the kernel's nine probes. `TCP_USER_TIMEOUT` is not used,
/// since it would also abort an upload that is queued at a controller.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(2));

#[derive(Debug)]
pub(crate) enum SendError {
    Connect(legacy::Error),
    Lost(Box<dyn Error + Send + Sync>),
    Stalled(Stall),
}

#[derive(Debug, Clone)]
pub(crate) struct MeteredClient(Client<Dialer, reqwest::Body>);

impl MeteredClient {
    pub fn new(tls: ClientTls, link: Arc<Link>) -> Self {
        Self(Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(Dialer { tls, link }))
    }

    /// Sends `request` and waits for the response's head. Fails after `silence_max` without progress.
    pub async fn send(
        &self,
        mut request: Request<reqwest::Body>,
        turn: &Arc<Turn>,
        silence_max: Duration,
    ) -> Result<Response<MeteredBody>, SendError> {
        let upload_bytes = hyper::body::Body::size_hint(request.body()).lower();
        let wait = Wait { since: Instant::now(), timeout: silence_max, upload_bytes };
        let connection = capture_connection(&mut request);
        let mut response = self.0.request(request);
        // Declare this guard after `response`, so it is dropped first. Dropping `response` may hand the
        // connection to another request.
        let unanswered = DropGuard::new(connection.clone(), abandon);
        let mut meter = Meter::new(move || socket_of(&connection)?.delivery());
        match turn.watch(&mut meter, wait, &mut response).await.map_err(SendError::Stalled)? {
            Ok(response) => {
                DropGuard::dismiss(unanswered);
                Ok(response.map(|body| MeteredBody { body, meter, turn: turn.clone() }))
            }
            Err(error) if error.is_connect() => Err(SendError::Connect(error)),
            Err(error) => Err(SendError::Lost(error.into())),
        }
    }
}

pub(crate) struct MeteredBody {
    body: Incoming,
    meter: Meter,
    turn: Arc<Turn>,
}

impl MeteredBody {
    pub fn declared_len(&self) -> u64 {
        hyper::body::Body::size_hint(&self.body).lower()
    }

    pub async fn chunk(&mut self) -> Result<Option<Bytes>, SendError> {
        let wait = Wait { since: Instant::now(), timeout: STALL_TIMEOUT, upload_bytes: 0 };
        let frame = self.turn.watch(&mut self.meter, wait, self.body.frame()).await;
        let frame = frame.map_err(SendError::Stalled)?.transpose();
        Ok(frame.map_err(|error| SendError::Lost(error.into()))?.and_then(|frame| frame.into_data().ok()))
    }
}

/// Aborts a cancelled request's connection, so that hyper and the kernel stop sending its body.
fn abandon(connection: CaptureConnection) {
    if let Some(socket) = socket_of(&connection)
        && socket.delivery().is_some_and(|it| it.has_backlog)
    {
        socket.is_abandoned.store(true, Relaxed);
    }
}

fn socket_of(connection: &CaptureConnection) -> Option<Arc<SocketState>> {
    let mut extras = Extensions::new();
    connection.connection_metadata().as_ref()?.get_extras(&mut extras);
    extras.remove()
}

struct SocketState {
    /// The socket's descriptor. It is set to `None` before the socket is closed.
    descriptor: Mutex<Option<RawFd>>,
    is_abandoned: AtomicBool,
}

impl SocketState {
    fn delivery(&self) -> Option<Delivery> {
        // Hold the lock, so that the descriptor stays open.
        let open = self.descriptor.lock();
        let info = tcp::info((*open)?);
        Some(Delivery {
            bytes: info.tcpi_bytes_acked + info.tcpi_bytes_received,
            has_backlog: info.tcpi_unacked > 0 || info.tcpi_notsent_bytes > 0,
        })
    }
}

#[derive(Clone)]
struct Dialer {
    tls: ClientTls,
    link: Arc<Link>,
}

impl Dialer {
    async fn dial(self, uri: Uri) -> io::Result<TokioIo<MeteredStream>> {
        let mut opening = pin!(self.open(&uri));
        let mut opened = timeout(CONNECT_TIMEOUT, &mut opening).await;
        // Allow more time on a congested link, where our own transfers delay or drop the handshake.
        if opened.is_err() && self.link.is_congested() {
            opened = timeout(STALL_TIMEOUT, &mut opening).await;
        }
        let stream = opened.map_err(|_| io::Error::new(ErrorKind::TimedOut, "operation timed out"))??;
        let descriptor = Mutex::new(Some(stream.socket().as_raw_fd()));
        let state = Arc::new(SocketState { descriptor, is_abandoned: AtomicBool::new(false) });
        Ok(TokioIo::new(MeteredStream { stream, state }))
    }

    async fn open(&self, uri: &Uri) -> io::Result<Stream<TcpStream>> {
        let is_plain = uri.scheme_str() == Some("http");
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
        let socket = holdfast_resolver::connect(&format!("{host}:{port}")).await?;
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)?;
        if is_plain {
            return Ok(Stream::Plain(socket));
        }
        self.tls.connect(host.trim_matches(['[', ']']), socket).await
    }
}

impl tower_service::Service<Uri> for Dialer {
    type Response = TokioIo<MeteredStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        self.clone().dial(uri).boxed()
    }
}

struct MeteredStream {
    stream: Stream<TcpStream>,
    state: Arc<SocketState>,
}

impl MeteredStream {
    fn writer(&mut self) -> io::Result<Pin<&mut Stream<TcpStream>>> {
        if self.state.is_abandoned.load(Relaxed) {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl Drop for MeteredStream {
    fn drop(&mut self) {
        *self.state.descriptor.lock() = None;
        if self.state.is_abandoned.load(Relaxed) {
            // A linger time of zero makes `close` discard the send buffer.
            let _ = SockRef::from(self.stream.socket()).set_linger(Some(Duration::ZERO));
        }
    }
}

impl Connection for MeteredStream {
    fn connected(&self) -> Connected {
        Connected::new().extra(self.state.clone())
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().writer()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer()?.poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer()?.poll_shutdown(cx)
    }
}
