//! Bounds on what stays open for long, one for each kind, so that none of them takes all connections.

use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_state::proxies::PROXIES_PER_CONTROLLER_MAX;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most drone sockets, status streams, watches and waiting connects, each.
const OPEN_REQUESTS_MAX: usize = 10_000;
/// Most sockets of DNS servers.
const DNS_SOCKETS_MAX: usize = 100;

pub struct OpenRequests {
    pub waiting_connects: Slots,
    pub status_streams: Slots,
    pub key_watches: Slots,
    pub drone_sockets: Slots,
    pub proxy_sockets: Slots,
    pub dns_sockets: Slots,
}

impl Default for OpenRequests {
    fn default() -> Self {
        Self {
            waiting_connects: Slots::new(OPEN_REQUESTS_MAX, "requests that wait for a key or a drone"),
            status_streams: Slots::new(OPEN_REQUESTS_MAX, "status streams"),
            key_watches: Slots::new(OPEN_REQUESTS_MAX, "watches of keys"),
            drone_sockets: Slots::new(OPEN_REQUESTS_MAX, "drone sockets"),
            proxy_sockets: Slots::new(PROXIES_PER_CONTROLLER_MAX, "proxy sockets"),
            dns_sockets: Slots::new(DNS_SOCKETS_MAX, "sockets of DNS servers"),
        }
    }
}

/// A bound on open requests of one kind.
pub struct Slots {
    free: Arc<Semaphore>,
    max: usize,
    kind: &'static str,
}

impl Slots {
    pub fn new(max: usize, kind: &'static str) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, kind }
    }

    /// What is counted, and how many there are.
    pub fn taken(&self) -> (&'static str, usize) {
        (self.kind, self.max.saturating_sub(self.free.available_permits()))
    }

    /// Takes a slot, until the result is dropped.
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
