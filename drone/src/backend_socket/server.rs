//! Accepts and limits connections to a backend's socket. Each carries one request, so none is ever idle.

use super::refusal::{Refusal, RefusalKind};
use super::{BackendSocket, CONNECTIONS_MAX, Members};
use crate::blocking::run_blocking;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use holdfast_api::backoff::Backoff;
use holdfast_guard::open_files::{SOCKET_CONNECTIONS_OWN, SOCKET_CONNECTIONS_SHARED};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tracing::warn;

const REQUESTS_PER_SECOND: NonZero<u32> = NonZero::new(200).unwrap();
const REQUESTS_BURST: NonZero<u32> = NonZero::new(400).unwrap();
/// Size limit of a request head. This is the smallest value that hyper allows.
const HEAD_BYTES_MAX: usize = 8 * 1024;
const BODY_BYTES_MAX: usize = 4 * 1024;
/// Timeout for reading a request's head, and again for its body. It runs even while the backend is frozen.
const SEND_MAX: Duration = Duration::from_secs(10);
/// Limits on the time and the bytes spent draining a connection after its response.
const LINGER_MAX: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 256 * 1024;
/// The pause after a refused connection, which bounds the cost of a flood.
const REFUSAL_PAUSE: Duration = Duration::from_millis(1);
/// Backoff for retries while the drone is out of a resource, such as file descriptors.
pub(super) const FAILURE_PAUSES: Backoff = Backoff::from_ms(50, 5_000);

/// A shared pool of permits for connections beyond each backend's guaranteed [`SOCKET_CONNECTIONS_OWN`].
static SHARED_CONNECTIONS: Semaphore = Semaphore::const_new(SOCKET_CONNECTIONS_SHARED);
/// Limits the connections that stay open after their response, waiting for the caller to close them.
static LINGERING: Semaphore = Semaphore::const_new(128);
static CHECK_THREADS: Semaphore = Semaphore::const_new(32);

struct Admission {
    rate: DefaultDirectRateLimiter,
    own: Arc<Semaphore>,
    further: Arc<Semaphore>,
}

type Permits = (OwnedSemaphorePermit, Option<SemaphorePermit<'static>>);

impl Admission {
    fn admit(&self) -> Result<Permits, Refusal> {
        let refusal = |why: String| RefusalKind::TooManyRequests.because(why);
        if self.rate.check().is_err() {
            return Err(refusal(format!("a backend may send {REQUESTS_PER_SECOND} requests a second")));
        }
        if let Ok(own) = Arc::clone(&self.own).try_acquire_owned() {
            return Ok((own, None));
        }
        let further = Arc::clone(&self.further)
            .try_acquire_owned()
            .map_err(|_| refusal(format!("a backend may have {CONNECTIONS_MAX} connections at a time")))?;
        let shared = SHARED_CONNECTIONS.try_acquire().map_err(|_| {
            refusal(format!("the drone is busy, and allows {SOCKET_CONNECTIONS_OWN} connections at a time"))
        })?;
        Ok((further, Some(shared)))
    }
}

pub(super) async fn accept_forever(
    socket: Arc<BackendSocket>,
    listener: std::os::unix::net::UnixListener,
    members: Arc<Members>,
) {
    let listener = match UnixListener::from_std(listener) {
        Ok(listener) => listener,
        Err(e) => {
            warn!(backend = socket.backend, "cannot serve the backend socket: {e}");
            return;
        }
    };
    let admission = Admission {
        rate: RateLimiter::direct(Quota::per_second(REQUESTS_PER_SECOND).allow_burst(REQUESTS_BURST)),
        own: Arc::new(Semaphore::new(SOCKET_CONNECTIONS_OWN)),
        further: Arc::new(Semaphore::new(CONNECTIONS_MAX - SOCKET_CONNECTIONS_OWN)),
    };
    let mut pauses = FAILURE_PAUSES;
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(pauses.next_pause()).await;
            continue;
        };
        pauses.reset();
        let checked = check_caller(&stream, Arc::clone(&members)).await;
        match checked.and_then(|()| admission.admit()) {
            Ok(permits) => socket.spawn(serve(Arc::clone(&socket), stream, permits)),
            Err(refusal) => {
                tokio::spawn(refuse(stream, refusal));
                sleep(REFUSAL_PAUSE).await;
            }
        }
    }
}

async fn check_caller(stream: &UnixStream, members: Arc<Members>) -> Result<(), Refusal> {
    // The pid is 0 for a caller outside the drone's PID namespace, and 0 matches no backend's process.
    let pid = stream.peer_cred().map(|peer| peer.pid().unwrap_or(0));
    match run_blocking(&CHECK_THREADS, move || members.include(pid?)).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(RefusalKind::WrongCaller.because("the caller is not a process of this backend")),
        Err(e) => Err(RefusalKind::Unavailable.because(format!("cannot identify the caller: {e}"))),
    }
}

async fn refuse(mut stream: UnixStream, refusal: Refusal) {
    let (status, body) = (refusal.status(), refusal.body());
    let retry = if refusal.is_temporary() { "retry-after: 1\r\n" } else { "" };
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n{retry}connection: close\r\n\r\n{body}",
        body.len()
    );
    // The response fits into a new connection's buffer, so this write does not block.
    let _ = stream.write_all(response.as_bytes()).await;
    linger(stream).await;
}

/// Reads and discards the rest of the request, since a caller whose write fails would not read the response.
async fn linger(mut stream: UnixStream) {
    let Ok(_permit) = LINGERING.try_acquire() else { return };
    let _ = stream.shutdown().await;
    let (mut rest, mut nowhere) = (stream.take(LINGER_BYTES_MAX), tokio::io::sink());
    let _ = timeout(LINGER_MAX, tokio::io::copy(&mut rest, &mut nowhere)).await;
}

/// Serves one request, which is cancelled if the caller disconnects.
async fn serve(socket: Arc<BackendSocket>, mut stream: UnixStream, permits: Permits) {
    let service = service_fn(move |request| respond(Arc::clone(&socket), request));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(SEND_MAX)
        .max_buf_size(HEAD_BYTES_MAX)
        .keep_alive(false);
    // Ignore the error: hyper has already responded to malformed HTTP.
    let _ = http.serve_connection(TokioIo::new(&mut stream), service).await;
    drop(permits);
    linger(stream).await;
}

async fn respond(socket: Arc<BackendSocket>, request: Request<Incoming>) -> Result<Response<String>, !> {
    let (head, body) = request.into_parts();
    let result = match read_body(body).await {
        Ok(body) => socket.route(&head.method, &head.uri, &body).await,
        Err(refusal) => Err(refusal),
    };
    let mut response = Response::new(result.as_ref().map_or_else(Refusal::body, |body| format!("{body}\n")));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Err(refusal) = result {
        *response.status_mut() = refusal.status();
        if refusal.is_temporary() {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
    }
    Ok(response)
}

async fn read_body(body: Incoming) -> Result<Bytes, Refusal> {
    match timeout(SEND_MAX, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(e)) if e.is::<LengthLimitError>() => {
            Err(RefusalKind::TooLarge.because(format!("the body has more than {BODY_BYTES_MAX} bytes")))
        }
        Ok(Err(e)) => Err(RefusalKind::InvalidRequest.because(format!("cannot read the body: {e}"))),
        Err(_) => Err(RefusalKind::InvalidRequest.because(format!("the body took more than {SEND_MAX:?}"))),
    }
}
