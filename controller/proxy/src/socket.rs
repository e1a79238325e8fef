//! A TCP connection, to a client or a backend, that tells a dead peer from a slow one.
//!
//! `TCP_USER_TIMEOUT` also drops a live peer whose receive window is full, and an HTTP/2 PING queues behind
//! the data. A waiting connection therefore reads from `TCP_INFO` when the kernel last heard from the peer.

use crate::limits::Limits;
use holdfast_tls::tcp::{self, TcpKeepalive};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The idle time before the first TCP keep-alive probe.
const PROBE_AFTER: Duration = Duration::from_secs(20);
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Consecutive probes or retransmissions that a peer must miss to count as dead. Silence alone proves
/// nothing, since the kernel probes a full receive window as rarely as every two minutes.
const UNANSWERED_MIN: u8 = 3;
/// How many times per `silence_max` a waiting connection checks its peer.
const CHECKS_PER_SILENCE: u32 = 3;
/// How long a read waits after the backend has terminated. A live machine may still retransmit the last
/// bytes, but a dead one never closes the connection.
const LAST_BYTES_WITHIN: Duration = Duration::from_millis(500);
/// With [`Socket::read_in_turns`], the socket yields to other tasks after reading this many bytes.
const TURN_BYTES: usize = 32 * 1024;

#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    /// Whether to ignore write errors after a reset. A backend that refuses an upload closes the connection,
    /// and hyper would report the failed write instead of the backend's response.
    pub(crate) ignores_reset: bool,
    silence_max: Duration,
    next_check: Pin<Box<Sleep>>,
    backend_ended: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// The [`LAST_BYTES_WITHIN`] timer, which runs while a read waits for a terminated backend.
    last_bytes: Option<Pin<Box<Sleep>>>,
    /// The bytes read in the current poll, if [`Self::read_in_turns`] is enabled.
    turn_bytes: OnceLock<Arc<AtomicUsize>>,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream, limits: &Limits) -> Self {
        let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY);
        // Time out a peer that stops reading, but later than the response timeout, so a client gets its 504.
        let stall_max = limits.response.saturating_add(limits.client_silence);
        tcp::set_options(&stream, &probes, stall_max);
        let silence_max = limits.client_silence;
        let next_check = Box::pin(sleep(silence_max / CHECKS_PER_SILENCE));
        Self {
            stream,
            ignores_reset: false,
            silence_max,
            next_check,
            backend_ended: None,
            last_bytes: None,
            turn_bytes: OnceLock::new(),
        }
    }

    /// Limits the bytes read in one poll. Returns the counter, which the task must reset at each poll.
    pub(crate) fn read_in_turns(&self) -> Arc<AtomicUsize> {
        self.turn_bytes.get_or_init(Arc::default).clone()
    }

    /// Sets whether closing the socket sends a reset in place of a FIN.
    pub(crate) fn set_resets(&self, resets: bool) {
        if let Err(error) = socket2::SockRef::from(&self.stream).set_linger(resets.then_some(Duration::ZERO))
        {
            tracing::debug!(%error, "a socket option cannot be set");
        }
    }

    /// Makes reads fail once the backend has ended and nothing more arrives.
    pub(crate) fn until(self, backend_ended: CancellationToken) -> Self {
        Self { backend_ended: Some(Box::pin(backend_ended.cancelled_owned())), ..self }
    }

    fn poll_backend_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(ended) = &mut self.backend_ended else { return Poll::Pending };
        ready!(ended.as_mut().poll(cx));
        self.last_bytes.get_or_insert_with(|| Box::pin(sleep(LAST_BYTES_WITHIN))).as_mut().poll(cx)
    }

    fn is_peer_dead(&self) -> bool {
        let info = tcp::info(self.stream.as_raw_fd());
        let silence = Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into());
        silence >= self.silence_max && info.tcpi_retransmits.max(info.tcpi_probes) >= UNANSWERED_MIN
    }

    /// Turns a pending read or write into a timeout error if the peer is dead.
    fn watch<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        while polled.is_pending() && self.next_check.as_mut().poll(cx).is_ready() {
            if self.is_peer_dead() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.next_check.as_mut().reset(Instant::now() + self.silence_max / CHECKS_PER_SILENCE);
        }
        polled
    }

    fn written(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<usize>>,
        bytes: impl Fn() -> usize,
    ) -> Poll<io::Result<usize>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match polled {
            Poll::Ready(Err(error))
                if self.ignores_reset && matches!(error.kind(), BrokenPipe | ConnectionReset) =>
            {
                Poll::Ready(Ok(bytes()))
            }
            polled => self.watch(cx, polled),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.turn_bytes.get().is_some_and(|bytes| bytes.load(Ordering::Relaxed) >= TURN_BYTES) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let room = buffer.remaining();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if let Some(bytes) = self.turn_bytes.get() {
            bytes.fetch_add(room - buffer.remaining(), Ordering::Relaxed);
        }
        if polled.is_ready() {
            self.last_bytes = None;
        } else if self.poll_backend_gone(cx).is_ready() {
            return Poll::Ready(Err(io::Error::other("the backend has ended")));
        }
        self.watch(cx, polled)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, data);
        self.written(cx, polled, || data.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.written(cx, polled, || parts.iter().map(|part| part.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
