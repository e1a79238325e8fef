//! A client's socket, with a limit on the bytes read before the client is identified.

use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

/// Limits the bytes read from a connection before its client is identified. The rest stays in the socket's
/// buffer, as backpressure. Each request carries its connection's limit as an extension.
#[derive(Default)]
pub struct EarlyBytes(Mutex<EarlyState>);

#[derive(Default)]
struct EarlyState {
    left: Option<usize>,
    reader: Option<Waker>,
    has_read: bool,
}

impl EarlyBytes {
    /// Allows `bytes` more bytes, or any number with `None`. The last read may exceed the limit.
    pub fn limit(&self, bytes: Option<usize>) {
        let mut early = self.0.lock();
        early.left = bytes;
        if let Some(reader) = early.reader.take() {
            reader.wake();
        }
    }

    pub fn take_has_read(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_read)
    }

    fn poll_may_read(&self, cx: &Context<'_>) -> Poll<()> {
        let mut early = self.0.lock();
        if early.left == Some(0) {
            early.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn count(&self, bytes: usize) {
        let mut early = self.0.lock();
        early.has_read |= bytes > 0;
        if let Some(left) = &mut early.left {
            *left = left.saturating_sub(bytes);
        }
    }
}

pub struct Socket {
    stream: TcpStream,
    early: Arc<EarlyBytes>,
    /// The connection's slot. Declared after the stream, so that it is freed only once the socket is closed.
    _slot: OwnedSemaphorePermit,
}

impl Socket {
    /// Returns the next byte without consuming it, or 0 at the end of the stream.
    pub async fn peek(&self) -> io::Result<u8> {
        let mut byte = 0;
        self.stream.peek(std::slice::from_mut(&mut byte)).await?;
        Ok(byte)
    }

    pub fn new(stream: TcpStream, early: Arc<EarlyBytes>, slot: OwnedSemaphorePermit) -> Self {
        Self { stream, early, _slot: slot }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.early.poll_may_read(cx));
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.early.count(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn only_so_many_early_bytes_are_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let early = Arc::new(EarlyBytes::default());
        let mut socket = Socket::new(stream, early.clone(), slot);
        early.limit(Some(100));
        client.write_all(&[7; 300]).await.unwrap();
        let mut bytes = [0; 50];
        for _ in 0..2 {
            socket.read_exact(&mut bytes).await.unwrap();
        }
        let mut more = Box::pin(socket.read_exact(&mut bytes));
        assert!(tokio::time::timeout(Duration::from_millis(50), &mut more).await.is_err());
        early.limit(None);
        more.await.unwrap();
    }
}
