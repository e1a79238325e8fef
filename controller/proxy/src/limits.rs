use crate::workers;
use std::time::Duration;

/// The proxy's connection limits and timeouts. Tests shorten them.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum number of client connections. It also limits waiting requests, and forwarded requests.
    pub connections: usize,
    /// Maximum number of idle pooled connections to backends.
    pub idle_connections: usize,
    /// Timeout for a client to send a request head, which is also the idle timeout of its connection.
    pub head: Duration,
    /// How long a client's body may stall, and how long a client or backend may leave packets unacknowledged.
    pub client_silence: Duration,
    /// How long a request waits until its backend is ready.
    pub hold: Duration,
    /// How long a browser navigation waits for its backend, before it gets a page that reloads itself.
    pub hold_navigation: Duration,
    pub connect: Duration,
    /// Timeout for a backend's response head, counted from the request's last part. Browsers wait as long.
    pub response: Duration,
    /// How long requests and upgraded connections may continue when the proxy is stopped.
    pub stop: Duration,
    /// How long a stopping proxy leaves an idle connection open, since a request may be in transit.
    pub linger: Duration,
}

const OPEN_FILES_RESERVE: u64 = 256;
const OPEN_FILES_PER_WORKER: u64 = 4;
/// Cap on client connections, regardless of the open files limit.
const CONNECTIONS_MAX: u64 = 100_000;
/// Cap on idle backend connections, regardless of the open files limit.
const IDLE_CONNECTIONS_MAX: u64 = 4_096;

impl Limits {
    /// Derives the limits from `open_files`. Each client connection also needs a connection to its backend.
    pub fn new(open_files: u64) -> Self {
        let reserve = OPEN_FILES_RESERVE + OPEN_FILES_PER_WORKER * workers::count() as u64;
        let files = open_files.saturating_sub(reserve);
        let idle = (files / 16).min(IDLE_CONNECTIONS_MAX);
        let connections = ((files - idle) / 2).clamp(16, CONNECTIONS_MAX);
        Self {
            connections: usize::try_from(connections).unwrap_or(usize::MAX),
            idle_connections: usize::try_from(idle).unwrap_or(usize::MAX),
            head: Duration::from_secs(75),
            client_silence: Duration::from_secs(60),
            hold: Duration::from_secs(50),
            hold_navigation: Duration::from_secs(2),
            connect: Duration::from_secs(5),
            response: Duration::from_secs(300),
            stop: Duration::from_secs(10),
            linger: Duration::from_secs(1),
        }
    }
}
