//! Bounds on what stays open for long, one for each kind, so that none of them takes all connections.

use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_core::limits::PROXIES_PER_CONTROLLER_MAX;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most drone sockets, status streams, watches and waiting connects, each.
const OPEN_REQUESTS_MAX: usize = 10_000;
/// Most sockets of DNS servers.
const DNS_SOCKETS_MAX: usize = 100;

pub struct OpenRequests {
    pub waiting_connects: Places,
    pub status_streams: Places,
    pub key_watches: Places,
    pub drone_sockets: Places,
    pub proxy_sockets: Places,
    pub dns_sockets: Places,
}

impl Default for OpenRequests {
    fn default() -> Self {
        Self {
            waiting_connects: Places::new(OPEN_REQUESTS_MAX, "requests that wait for a key or a drone"),
            status_streams: Places::new(OPEN_REQUESTS_MAX, "status streams"),
            key_watches: Places::new(OPEN_REQUESTS_MAX, "watches of keys"),
            drone_sockets: Places::new(OPEN_REQUESTS_MAX, "drone sockets"),
            proxy_sockets: Places::new(PROXIES_PER_CONTROLLER_MAX, "proxy sockets"),
            dns_sockets: Places::new(DNS_SOCKETS_MAX, "sockets of DNS servers"),
        }
    }
}

/// A bound on open requests of one kind.
pub struct Places {
    free: Arc<Semaphore>,
    max: usize,
    kind: &'static str,
}

impl Places {
    pub fn new(max: usize, kind: &'static str) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, kind }
    }

    /// What is counted, and how many there are.
    pub fn taken(&self) -> (&'static str, usize) {
        (self.kind, self.max.saturating_sub(self.free.available_permits()))
    }

    /// Takes a place, until the result is dropped.
    pub fn take(&self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.free).try_acquire_owned().map_err(|_| {
            let message = format!(
                "this controller has {} {} already; try another controller, or again later",
                self.max, self.kind
            );
            Failure::new(ApiErrorKind::Overloaded, message)
        })
    }
}
