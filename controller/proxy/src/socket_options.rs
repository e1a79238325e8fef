//! The TCP options of all connections.

use std::time::Duration;
use tokio::net::TcpStream;

/// After this time a silent connection is probed.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(20);
/// Time between two probes.
pub(crate) const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Time after which data that the other side does not take ends a connection.
const GONE_TIMEOUT: Duration = Duration::from_secs(60);

/// For connections of clients and to backends: sends at once, and notices when the other machine is gone.
pub(crate) fn set_options(stream: &TcpStream) {
    let socket = socket2::SockRef::from(stream);
    let probes = socket2::TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY);
    let set = stream
        .set_nodelay(true)
        .and_then(|()| socket.set_tcp_keepalive(&probes))
        .and_then(|()| socket.set_tcp_user_timeout(Some(GONE_TIMEOUT)));
    if let Err(error) = set {
        tracing::debug!(%error, "a socket option cannot be set");
    }
}
