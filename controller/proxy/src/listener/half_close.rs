//! Distinguishes an HTTP/1.1 client that has half-closed and awaits the response from one that has left.
//!
//! Both send a FIN, but a client that has left answers data with a reset. Every response begins with the `H`
//! of `HTTP/`, so that byte is sent early as a probe. hyper drops a request at EOF, so EOF is withheld until
//! no response is owed or the client has left.

use crate::socket::Socket;
use holdfast_tls::Stream;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The first interval between checks whether a half-closed client has sent a reset. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The longest interval between checks whether a half-closed client has left. Once a response has begun, its
/// first byte cannot be sent early to test for a reset. A client that half-closes then counts as gone when
/// the response has been idle for this long.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(crate) struct Requests {
    /// A reference count of the requests whose response head is not ready yet. Each holds a clone.
    pub(crate) unanswered: Arc<()>,
    /// A reference count of the requests whose response body has not ended yet. Each holds a clone.
    pub(crate) unfinished: Arc<()>,
    /// Whether the connection must end with a TCP reset unless its response completes, even if the proxy is
    /// killed. Set for a tunnel or HTTP/1.0 stream that waits for file saves, whose client would take a
    /// normal close to mean that its write was saved. Also set when a failed save aborts a response.
    pub(crate) must_reset: Arc<AtomicBool>,
}

impl Requests {
    pub(crate) fn is_busy(&self) -> bool {
        Self::any(&self.unfinished)
    }

    /// Returns whether a request holds a clone of `count`. `HalfClose` and hyper's service hold two others.
    fn any(count: &Arc<()>) -> bool {
        Arc::strong_count(count) > 2
    }
}

/// A client's connection that hides EOF from hyper while a response is owed.
pub(crate) struct HalfClose {
    stream: Stream<Socket>,
    requests: Requests,
    is_flushed: bool,
    /// Whether closing the socket resets the connection.
    resets: bool,
    /// Set when the client has closed its side.
    closed: Option<Closed>,
}

struct Closed {
    /// When the client closed its side, or the time of the last write after that.
    quiet_since: Instant,
    next_check: Pin<Box<Sleep>>,
    /// Whether a response's first byte was sent early, to probe whether the client is still there.
    is_probed: bool,
    /// Whether to skip the first byte of hyper's next write, as it was already sent to probe the client.
    is_ahead: bool,
}

impl HalfClose {
    /// Wraps `stream`. Also returns the request counters, which the connection's service must keep.
    pub(crate) fn new(stream: Stream<Socket>) -> (Self, Requests) {
        let requests = Requests::default();
        (Self { stream, requests: requests.clone(), is_flushed: true, resets: false, closed: None }, requests)
    }

    fn owes_nothing(&self) -> bool {
        self.is_flushed && !Requests::any(&self.requests.unfinished)
    }

    /// Records a write. Returns true if the caller must skip the first byte: the `H` of `HTTP/`, which was
    /// sent early to test whether a half-closed client is still there.
    fn begin_write(&mut self) -> bool {
        self.is_flushed = false;
        if !self.resets && self.requests.must_reset.load(Ordering::Relaxed) {
            self.resets = true;
            self.stream.socket().set_resets(true);
        }
        self.closed.as_mut().is_some_and(|closed| {
            closed.quiet_since = Instant::now();
            std::mem::take(&mut closed.is_ahead)
        })
    }
}

impl Drop for HalfClose {
    fn drop(&mut self) {
        if self.requests.must_reset.load(Ordering::Relaxed) {
            self.stream.socket().set_resets(true);
        }
    }
}

impl AsyncRead for HalfClose {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.closed.is_none() {
            let room = buffer.remaining();
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, buffer));
            let is_end = match &read {
                Ok(()) => room > 0 && buffer.remaining() == room,
                // Treat a FIN without TLS's `close_notify` as a half-close too.
                Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
            };
            if !is_end || this.owes_nothing() {
                return Poll::Ready(read);
            }
        }
        if this.owes_nothing() {
            return Poll::Ready(Ok(()));
        }
        let closed = this.closed.get_or_insert_with(|| Closed {
            quiet_since: Instant::now(),
            next_check: Box::pin(sleep(PAUSE_MIN)),
            is_probed: false,
            is_ahead: false,
        });
        loop {
            ready!(closed.next_check.as_mut().poll(cx));
            if let Some(error) = this.stream.socket().stream.take_error()? {
                return Poll::Ready(Err(error));
            }
            let quiet = closed.quiet_since.elapsed();
            if !closed.is_probed
                && this.is_flushed
                && quiet >= PAUSE_MAX
                && !Requests::any(&this.requests.unanswered)
            {
                return Poll::Ready(Ok(()));
            }
            closed.next_check.as_mut().reset(Instant::now() + quiet.clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }
}

impl AsyncWrite for HalfClose {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.begin_write() { Poll::Ready(Ok(1)) } else { Pin::new(&mut self.stream).poll_write(cx, data) }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.begin_write() {
            Poll::Ready(Ok(1))
        } else {
            Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Flushes, first probing a half-closed client with the `H` of its pending `HTTP/` response. That is safe
    /// here, since hyper flushes only once its buffer is written, so the next byte starts a response.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(closed) = &mut this.closed
            && !closed.is_probed
            && Requests::any(&this.requests.unanswered)
        {
            closed.is_ahead = ready!(Pin::new(&mut this.stream).poll_write(cx, b"H"))? == 1;
            closed.is_probed = closed.is_ahead;
        }
        ready!(Pin::new(&mut this.stream).poll_flush(cx))?;
        this.is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.requests.must_reset.store(false, Ordering::Relaxed);
        if self.resets {
            self.stream.socket().set_resets(false);
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
