//! Accepts client connections up to a limit, and serves HTTP/1.1 and HTTP/2 on them.

mod half_close;

use crate::closing::closable;
use crate::http::request::Origin;
use crate::proxy::Proxy;
use crate::saves::held_body::Aborted;
use crate::saves::held_stream::HeldUpgrade;
use crate::socket::Socket;
use crate::wind_down::Opening;
use half_close::{HalfClose, Requests};
use holdfast_tls::{Stream, tcp};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::rt::Executor;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};

/// Maximum size of a request head, and of the bytes that are read ahead of the backend.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
const STREAMS_MAX: u32 = 100;
/// The HTTP/2 flow control window of one stream, which bounds the body bytes that the proxy buffers.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The HTTP/2 flow control window of a connection. It is large, so that stalled uploads do not block others.
///
/// It also limits how many small DATA frames the h2 crate buffers. Each costs 256 bytes minus its length,
/// from a budget of half this window. That budget suffices if one stream fills its window with 8-byte frames.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// Limit on the HTTP/2 streams that a client cancels before the proxy accepts them. One poll of a connection
/// reads fewer streams than this. It also limits the streams that the proxy resets for a client's errors.
const RESETS_MAX: usize = 8_192;
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);
/// How long a TLS handshake may wait for a certificate. The limit leaves time for the rest of the handshake.
const HANDSHAKE_HOLD_MAX: Duration = Duration::from_secs(60);
/// How long a TLS handshake may take while the proxy shuts down. It allows for a lost packet.
const LAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a draining connection checks whether its response is complete.
const BUSY_POLL: Duration = Duration::from_millis(200);
/// The first bytes of an HTTP/2 connection that was not negotiated by TLS.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

pub(crate) async fn serve(proxy: Arc<Proxy>, listener: TcpListener) {
    // Count this accept loop as an unfinished request. A proxy that drains for a restart then waits for the
    // loop to end, and cannot exit before a connection that was just accepted is counted.
    let _accepting = proxy.wind_down.later.token();
    let mut complained: Option<Instant> = None;
    let mut complain = |problem: &dyn std::fmt::Display| {
        proxy.metrics.refused.inc();
        if complained.is_none_or(|at| at.elapsed() >= COMPLAIN_EVERY) {
            complained = Some(Instant::now());
            tracing::warn!(%problem, "connections are refused");
        }
    };
    loop {
        let (stream, from) = tokio::select! {
            accepted = tcp::accept(&listener, |error| complain(&error)) => accepted,
            () = proxy.stopping.cancelled() => return,
        };
        if proxy.connections.len() >= proxy.limits.connections {
            complain(&format_args!("{} are already open", proxy.limits.connections));
            continue;
        }
        // Enter a worker's runtime, so that the socket, its timer and its task all belong to that worker.
        let _worker = proxy.workers.next().enter();
        let stream = match stream.into_std().and_then(TcpStream::from_std) {
            Ok(stream) => Socket::new(stream, &proxy.limits),
            Err(error) => {
                complain(&error);
                continue;
            }
        };
        let origin = Origin { peer: from.ip().to_canonical(), is_tls: proxy.certificates.is_some() };
        let accepted = Accepted { proxy: proxy.clone(), origin, opening: proxy.wind_down.track_connection() };
        proxy.connections.spawn(closable(async move {
            if let Err(error) = serve_connection(accepted, stream).await {
                tracing::debug!(peer = %origin.peer, %error, "a client connection failed");
            }
        }));
    }
}

struct Accepted {
    proxy: Arc<Proxy>,
    origin: Origin,
    opening: Opening,
}

#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("the client sent nothing for too long")]
    Silent(#[from] Elapsed),
}

/// A guard that counts a request on its connection, from its head to the end of its response.
#[derive(Debug)]
struct InFlight(Arc<watch::Sender<usize>>);

impl InFlight {
    fn new(requests: &Arc<watch::Sender<usize>>) -> Self {
        requests.send_modify(|count| *count += 1);
        Self(requests.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Completes when the connection has had no request in flight for `longest`.
async fn unused(requests: &watch::Sender<usize>, longest: Duration) -> Elapsed {
    let mut requests = requests.subscribe();
    loop {
        let _ = requests.wait_for(|count| *count == 0).await;
        if let Err(elapsed) = timeout(longest, requests.changed()).await {
            return elapsed;
        }
    }
}

async fn serve_connection(accepted: Accepted, socket: Socket) -> Result<(), ConnectionError> {
    let proxy = &accepted.proxy;
    let (is_http2, stream) = if let Some(certificates) = &proxy.certificates {
        let hold = proxy.limits.hold.min(HANDSHAKE_HOLD_MAX);
        // Box the handshake, or it would enlarge the connection's future for its whole life.
        let handshake = Box::pin(certificates.accept(socket, hold));
        let stream = tokio::select! {
            stream = timeout(proxy.limits.head, handshake) => stream??,
            () = proxy.wind_down.after(LAST_HANDSHAKE_TIMEOUT) => return Ok(()),
        };
        (stream.is_http2(), stream)
    } else {
        let mut begun = [0; HTTP2_PREFACE.len()];
        let peeked = tokio::select! {
            peeked = timeout(proxy.limits.head, socket.stream.peek(&mut begun)) => peeked??,
            () = proxy.wind_down.after(proxy.limits.linger) => return Ok(()),
        };
        (peeked == begun.len() && begun == HTTP2_PREFACE, Stream::Plain(socket))
    };
    if is_http2 { serve_http2(accepted, stream).await } else { serve_http1(accepted, stream).await }
}

async fn serve_http1(accepted: Accepted, stream: Stream<Socket>) -> Result<(), ConnectionError> {
    let Accepted { proxy, origin, opening } = accepted;
    let (stream, requests) = HalfClose::new(stream);
    let service = service_fn(|request: Request<Incoming>| {
        let proxy = proxy.clone();
        let Requests { unanswered, unfinished, must_reset } = requests.clone();
        let tracked = proxy.wind_down.track_request(&request, &opening);
        async move {
            let lacks_chunks = request.version() == Version::HTTP_10;
            let mut response = proxy.clone().answer(request, origin, (unfinished, tracked)).await;
            let fin_confirms = response.extensions().get::<HeldUpgrade>().is_some()
                || (lacks_chunks && response.body().is_held_stream());
            must_reset.store(fin_confirms, Ordering::Relaxed);
            if closes_after(&proxy, response.status()) {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            drop(unanswered);
            Ok::<_, !>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(proxy.limits.head).max_buf_size(BUFFER_BYTES_MAX);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    // On shutdown, keep an idle connection open briefly, since the client may be sending its next request.
    let lingered = async {
        proxy.wind_down.begun.cancelled().await;
        while requests.is_busy() {
            sleep(BUSY_POLL).await;
        }
        sleep(proxy.limits.linger).await;
    };
    let served = tokio::select! {
        biased;
        served = &mut serving => served,
        () = lingered => {
            serving.as_mut().graceful_shutdown();
            serving.as_mut().await
        }
    };
    if let Err(error) = &served
        && let Some(Aborted::NotSaved(_)) = error.source().and_then(|cause| cause.downcast_ref::<Aborted>())
    {
        requests.must_reset.store(true, Ordering::Relaxed);
    }
    Ok(served?)
}

/// Returns whether to close the connection after a response with `status`.
fn closes_after(proxy: &Proxy, status: StatusCode) -> bool {
    proxy.slots.closes_after(status)
        || (status != StatusCode::SWITCHING_PROTOCOLS && proxy.wind_down.begun.is_cancelled())
}

/// Runs each HTTP/2 stream in a task that a revocation can abort.
#[derive(Clone)]
struct StreamExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        tokio::spawn(closable(stream));
    }
}

/// Serves HTTP/2, reading a bounded amount per poll so that a flood of stream resets cannot exhaust memory.
/// h2 decodes all readable input before it yields a request, and buffers cancelled requests until then.
async fn serve_http2(accepted: Accepted, stream: Stream<Socket>) -> Result<(), ConnectionError> {
    let turn_bytes = stream.socket().read_in_turns();
    let mut serving = Box::pin(serve_streams(accepted, stream));
    poll_fn(|cx| {
        turn_bytes.store(0, Ordering::Relaxed);
        serving.as_mut().poll(cx)
    })
    .await
}

async fn serve_streams(accepted: Accepted, stream: Stream<Socket>) -> Result<(), ConnectionError> {
    let Accepted { proxy, origin, opening } = accepted;
    let requests = Arc::new(watch::Sender::new(0));
    let must_close = Arc::new(Notify::new());
    let service = service_fn(|request: Request<Incoming>| {
        let proxy = proxy.clone();
        let in_flight = InFlight::new(&requests);
        let tracked = proxy.wind_down.track_request(&request, &opening);
        let must_close = must_close.clone();
        async move {
            let response = proxy.clone().answer(request, origin, (in_flight, tracked)).await;
            if closes_after(&proxy, response.status()) {
                must_close.notify_one();
            }
            Ok::<_, !>(response)
        }
    });
    let mut http = http2::Builder::new(StreamExecutor);
    http.timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(RESETS_MAX)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_header_list_size(BUFFER_BYTES_MAX as u32)
        .max_send_buf_size(BUFFER_BYTES_MAX);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        served = &mut serving => return Ok(served?),
        () = proxy.wind_down.after(proxy.limits.linger) => {}
        () = must_close.notified() => {}
        _ = unused(&requests, proxy.limits.head) => {}
    }
    serving.as_mut().graceful_shutdown();
    *opening.lock() = None;
    // Also time out, since a client may ignore the GOAWAY, or never get it if it has sent no preface.
    tokio::select! {
        served = &mut serving => Ok(served?),
        elapsed = unused(&requests, proxy.limits.head) => Err(elapsed.into()),
    }
}
