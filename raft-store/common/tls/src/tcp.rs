//! The TCP socket below a [`Stream`](crate::Stream): accepts it, sets its options, and reads its statistics.

use socket2::SockRef;
pub use socket2::TcpKeepalive;
use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// Pause after a failed accept, to let file descriptors become free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Waits for the next connection. Passes each failure to `report`, and retries after a pause. Cancel-safe.
pub async fn accept(listener: &TcpListener, mut report: impl FnMut(io::Error)) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => report(error),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// Disables Nagle's algorithm, and limits how long a vanished peer holds the connection: an idle one by
/// `probes`, and one with undelivered data by `send_timeout`. A failure is only logged.
pub fn set_options(stream: &TcpStream, probes: &TcpKeepalive, send_timeout: Duration) {
    let socket = SockRef::from(stream);
    let set = stream
        .set_nodelay(true)
        .and(socket.set_tcp_keepalive(probes))
        .and(socket.set_tcp_user_timeout(Some(send_timeout)));
    if let Err(error) = set {
        tracing::debug!(%error, "a socket option cannot be set");
    }
}

/// Returns the kernel's `TCP_INFO` for `socket`. Fields that the kernel lacks are zero, and on failure all are.
pub fn info(socket: RawFd) -> libc::tcp_info {
    let mut bytes = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: `tcp_info` holds only integers, so zeros are valid, and the kernel writes at most `bytes`.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut bytes);
        info
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Shutdown;
    use std::os::fd::AsRawFd;
    use tokio::time::timeout;

    #[tokio::test]
    async fn an_accepted_connection_takes_options_and_has_statistics() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, from) = accept(&listener, |error| panic!("{error}")).await;
        assert_eq!(from, client.local_addr().unwrap());
        set_options(&stream, &TcpKeepalive::new(), Duration::from_secs(7));
        let socket = SockRef::from(&stream);
        assert!(stream.nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(7)));
        assert!(info(stream.as_raw_fd()).tcpi_snd_mss > 0);
        assert_eq!(info(-1).tcpi_snd_mss, 0);
    }

    #[tokio::test]
    async fn a_failing_accept_is_reported_and_does_not_spin() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        SockRef::from(&listener).shutdown(Shutdown::Read).unwrap();
        listener.accept().await.unwrap_err();
        let mut failures = 0;
        timeout(3 * ACCEPT_PAUSE, accept(&listener, |_| failures += 1)).await.unwrap_err();
        assert!((1..=5).contains(&failures), "{failures}");
    }
}
