//! The backend's side of an upgraded connection under `save: always`. A [`Gate`] delays its bytes and EOF.

use crate::saves::gate::Gate;
use bytes::Bytes;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum bytes per read from the backend. Reads use a stack buffer, so a quiet connection keeps no buffer.
const PIECE_BYTES_MAX: usize = 32 * 1024;

/// Marks a 101 response whose tunnel delays the backend's output until the backend's files are saved. A
/// client may take EOF to mean that its writes are saved, so the client's connection must end with a TCP
/// reset unless a save succeeded after the backend's EOF.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeldUpgrade;

pub(crate) struct HeldStream<S> {
    stream: S,
    /// The bytes that wait for a save. An empty piece marks the end of the stream.
    gate: Gate<Bytes>,
    /// The unread rest of the last piece that `gate` released once the backend's files were saved.
    saved: Bytes,
    has_ended: bool,
    /// An error from reading the backend, returned after the buffered bytes. Unlike EOF it is not held until
    /// the backend's files are saved, because a client cannot take an error as confirmation of its writes.
    failure: Option<io::Error>,
}

impl<S> HeldStream<S> {
    pub(crate) fn new(stream: S, gate: Gate<Bytes>) -> Self {
        Self { stream, gate, saved: Bytes::new(), has_ended: false, failure: None }
    }

    fn is_drained(&self) -> bool {
        self.has_ended && self.gate.is_empty() && self.saved.is_empty()
    }

    /// Ignores write errors until the gate is drained. A backend that has closed its socket refuses writes,
    /// and the error would end the tunnel before its last bytes are delivered.
    fn defer_write_error<T>(&self, written: io::Result<T>, discarded: T) -> io::Result<T> {
        if self.is_drained() { written } else { Ok(written.unwrap_or(discarded)) }
    }
}

impl<S: AsyncRead + Unpin> HeldStream<S> {
    /// Buffers the backend's available bytes while there is room, and requests a file save to release them.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let mut space = [MaybeUninit::<u8>::uninit(); PIECE_BYTES_MAX];
        while !self.has_ended && self.gate.has_room() {
            let mut piece = ReadBuf::uninit(&mut space);
            let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, &mut piece) else { break };
            let piece = piece.filled();
            self.has_ended = read.is_err() || piece.is_empty();
            match read {
                Ok(()) => self.gate.push(Bytes::copy_from_slice(piece), piece.len()),
                Err(error) => self.failure = Some(error),
            }
        }
        if self.gate.uncovered_bytes() > 0 {
            self.gate.cover();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HeldStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.read_ahead(cx);
        if this.is_drained() {
            return Poll::Ready(this.failure.take().map_or(Ok(()), Err));
        }
        if this.saved.is_empty() {
            this.saved = ready!(this.gate.poll_next(cx)).map_err(io::Error::other)?;
        }
        let count = this.saved.len().min(buffer.remaining());
        buffer.put_slice(&this.saved.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HeldStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data));
        Poll::Ready(self.defer_write_error(written, data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.defer_write_error(flushed, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = ready!(Pin::new(&mut self.stream).poll_shutdown(cx));
        Poll::Ready(self.defer_write_error(closed, ()))
    }
}
