//! How long the proxy waits, for what.

use crate::workers;
use std::time::Duration;

/// See the fields. Tests shorten them.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Most client connections. The same limit applies to waiting requests, and to forwarded ones.
    pub connections: usize,
    /// Open connections to backends that wait for the next request.
    pub idle_connections: usize,
    /// How long a client may take for the head of a request, and leave a connection unused.
    pub head: Duration,
    /// How long a client's body may stall, and a client's or backend's machine may acknowledge no packet.
    pub client_silence: Duration,
    /// How long a request waits until its backend is ready.
    pub hold: Duration,
    /// The same for a browser that goes to an address. It then gets a page that loads itself again.
    pub hold_navigation: Duration,
    /// How long a connection to a backend may take.
    pub connect: Duration,
    /// Timeout for a backend's response head, from the last part of the request. Browsers wait as long.
    pub response: Duration,
    /// How long requests and upgraded connections may continue when the proxy is stopped.
    pub stop: Duration,
    /// How long a stopping proxy leaves an idle connection open, since a request may be on its way.
    pub linger: Duration,
}

/// Open files that are not for connections.
const OPEN_FILES_RESERVE: u64 = 256;
/// Open files of a worker's runtime.
const OPEN_FILES_PER_WORKER: u64 = 4;
/// Most connections of clients, however many files may be open.
const CONNECTIONS_MAX: u64 = 100_000;
/// Most waiting connections to backends, however many files may be open.
const IDLE_CONNECTIONS_MAX: u64 = 4_096;

impl Limits {
    /// The limits for this many open files. Each client connection needs a second one to its backend.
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
