//! Limits each kind of long-lived request, so that no kind takes all connections.

use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_state::proxies::PROXIES_PER_CONTROLLER_MAX;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Absolute limit for each of: drone sockets, status streams, watches and waiting connects.
const OPEN_REQUESTS_MAX: usize = 10_000;
const DNS_SOCKETS_MAX: usize = 100;

pub struct OpenRequests {
    pub waiting_connects: Slots,
    pub status_streams: Slots,
    pub key_watches: Slots,
    pub drone_sockets: Slots,
    pub proxy_sockets: Slots,
    pub dns_sockets: Slots,
}

impl OpenRequests {
    /// Creates the limits. Waiting requests, status streams and watches each get at most a quarter of
    /// `connections`. The rest is left for drones, proxies, and holders that renew and release their keys.
    pub fn new(connections: usize) -> Self {
        let share = OPEN_REQUESTS_MAX.min(connections / 4);
        Self {
            waiting_connects: Slots::new(share, "requests that wait for a key or a drone"),
            status_streams: Slots::new(share, "status streams"),
            key_watches: Slots::new(share, "watches of keys"),
            drone_sockets: Slots::new(OPEN_REQUESTS_MAX, "drone sockets"),
            proxy_sockets: Slots::new(PROXIES_PER_CONTROLLER_MAX, "proxy sockets"),
            dns_sockets: Slots::new(DNS_SOCKETS_MAX, "sockets of DNS servers"),
        }
    }

    /// Returns how many requests one client may have open. That is `configured`, reduced in proportion if
    /// this controller allows fewer than [`OPEN_REQUESTS_MAX`] in total, but not reduced below half of its
    /// total.
    pub fn per_client(&self, configured: usize) -> usize {
        let fraction = configured.max(OPEN_REQUESTS_MAX / 2);
        configured.min(self.waiting_connects.max.saturating_mul(fraction) / OPEN_REQUESTS_MAX)
    }
}

pub struct Slots {
    free: Arc<Semaphore>,
    max: usize,
    kind: &'static str,
}

impl Slots {
    pub fn new(max: usize, kind: &'static str) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, kind }
    }

    /// Returns the name of this kind of request, and how many are open.
    pub fn taken(&self) -> (&'static str, usize) {
        (self.kind, self.max.saturating_sub(self.free.available_permits()))
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bounds_follow_the_connections_that_the_process_has() {
        for (connections, share, configured, per_client) in [
            (49_152, 10_000, 5_000, 5_000),
            (49_152, 10_000, 20_000, 20_000),
            (688, 172, 5_000, 86),
            (688, 172, 10_000, 172),
            (688, 172, 2, 2),
        ] {
            let open = OpenRequests::new(connections);
            let shares = [&open.waiting_connects, &open.status_streams, &open.key_watches].map(|it| it.max);
            assert_eq!((shares, open.per_client(configured)), ([share; 3], per_client), "{connections}");
        }
    }
}
