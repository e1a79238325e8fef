//! A read timeout that restarts with each byte, so that a large message on a slow link does not time out.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// The inner error of the [`io::Error`] that [`SilenceLimit`] returns on a timeout.
#[derive(Debug, thiserror::Error)]
#[error("nothing was received in time")]
pub struct Silence;

/// A TCP stream whose reads fail with [`Silence`] after waiting `limit` for a byte.
#[derive(Debug)]
pub struct SilenceLimit {
    stream: TcpStream,
    limit: Duration,
    timer: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl SilenceLimit {
    pub fn new(stream: TcpStream, limit: Duration) -> Self {
        Self { stream, limit, timer: Box::pin(sleep(limit)), is_waiting: false }
    }
}

impl AsyncRead for SilenceLimit {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Poll::Ready(read) = Pin::new(&mut this.stream).poll_read(cx, buffer) {
            this.is_waiting = false;
            return Poll::Ready(read);
        }
        if !std::mem::replace(&mut this.is_waiting, true) {
            this.timer.as_mut().reset(Instant::now() + this.limit);
        }
        ready!(this.timer.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::other(Silence)))
    }
}

impl AsyncWrite for SilenceLimit {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn silence_counts_from_the_last_byte() {
        let limit = Duration::from_millis(500);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut writer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut reader = SilenceLimit::new(listener.accept().await.unwrap().0, limit);
        let trickle = async {
            for _ in 0..20 {
                writer.write_u8(7).await.unwrap();
                sleep(limit / 10).await;
            }
        };
        let mut message = [0; 20];
        tokio::join!(trickle, reader.read_exact(&mut message)).1.unwrap();
        assert!(reader.read_u8().await.unwrap_err().get_ref().unwrap().is::<Silence>());
    }
}
