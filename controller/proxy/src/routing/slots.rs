//! Limits the requests that wait for a route or are being served. One HTTP/2 connection can carry a hundred
//! requests at once, so limiting client connections is not enough.
//!
//! One key can use three quarters of a proxy's slots. The last quarter is reserved for keys that hold few.
//! Requests that wait for a route are counted by their key's host, and the others by their backend.

use crate::backend::{Backend, Connection};
use crate::closing::{self, Holder};
use crate::limits::Limits;
use crate::routing::route::Route;
use hyper::StatusCode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::task::TaskTracker;

/// Once 3/4 of all slots are in use, a key's share is limited to the total divided by this number.
const SMALL_SHARE_DIVISOR: usize = 64;
/// A key may hold this many slots even when they are scarce. A browser opens as many connections for a page.
const SMALL_SHARE_MIN: usize = 6;
/// The limit on one host's waiting requests while the table of pending lookups is nearly full.
const SCARCE_WAITERS_MAX: usize = 64;

/// Returns whether at least three quarters of `max` are used.
pub(crate) fn is_scarce(used: usize, max: usize) -> bool {
    used >= max - max / 4
}

/// Divides the proxy's request slots fairly among keys. Unlike with `Shares`, the permit pool of controllers
/// and drones, a new request can evict a waiting one, and a request with a cached route needs no lock.
#[derive(Debug)]
pub(crate) struct RequestSlots {
    /// The bound on client connections, on waiting requests, and on requests in progress.
    max: usize,
    connections: TaskTracker,
    in_use: Arc<Semaphore>,
    /// Permits for idle pooled connections to backends.
    idle: Arc<Semaphore>,
    waiters: Mutex<Waiters>,
    /// The number of waiters, readable without the lock.
    waiting: AtomicUsize,
}

#[derive(Debug, Default)]
struct Waiters {
    /// Each host's waiting requests, in order of arrival. Dropping a sender displaces its request.
    by_host: HashMap<String, BTreeMap<u64, oneshot::Sender<()>>>,
    arrivals: u64,
}

impl RequestSlots {
    pub(crate) fn new(limits: &Limits, connections: TaskTracker) -> Self {
        Self {
            max: limits.connections,
            connections,
            in_use: Arc::new(Semaphore::new(limits.connections)),
            idle: Arc::new(Semaphore::new(limits.idle_connections)),
            waiters: Mutex::default(),
            waiting: AtomicUsize::new(0),
        }
    }

    /// Returns whether a key with `held` slots may take another. Waiting requests count towards the load too.
    fn is_within_share(&self, held: usize) -> bool {
        held < (self.max / SMALL_SHARE_DIVISOR).max(SMALL_SHARE_MIN) || {
            let requests = self.max - self.in_use.available_permits() + self.waiting.load(Ordering::Relaxed);
            !is_scarce(requests.max(self.connections.len()), self.max)
        }
    }

    /// Returns true if the response `status` is an error and connections are scarce, so this one must close.
    pub(crate) fn closes_after(&self, status: StatusCode) -> bool {
        status.as_u16() >= 400 && self.lacks_connections()
    }

    /// Returns whether three quarters of the client connections are in use.
    pub(crate) fn lacks_connections(&self) -> bool {
        is_scarce(self.connections.len(), self.max)
    }

    /// Takes a slot to wait for a route. If `host` has used up its share, its oldest request is displaced.
    ///
    /// Requests to `/TOKEN/` URLs share one queue, since their backends are unknown until the lookup ends. A
    /// request for a ready backend is not starved: its route arrives long before newer requests displace it.
    pub(crate) fn wait<'a>(&'a self, host: &'a str, routes_are_scarce: bool) -> Option<WaitSlot<'a>> {
        let waiters = &mut *self.waiters.lock();
        let held = waiters.by_host.get(host).map_or(0, BTreeMap::len);
        let has_room = self.waiting.load(Ordering::Relaxed) < self.max;
        if has_room && self.is_within_share(held) && (held < SCARCE_WAITERS_MAX || !routes_are_scarce) {
            self.waiting.fetch_add(1, Ordering::Relaxed);
        } else {
            waiters.by_host.get_mut(host)?.pop_first();
        }
        waiters.arrivals += 1;
        let (sender, displaced) = oneshot::channel();
        waiters.by_host.entry(host.to_owned()).or_default().insert(waiters.arrivals, sender);
        Some(WaitSlot { slots: self, host, arrival: waiters.arrivals, displaced })
    }
}

pub(crate) struct WaitSlot<'a> {
    slots: &'a RequestSlots,
    host: &'a str,
    arrival: u64,
    /// Completes when a newer request has taken the slot.
    pub(crate) displaced: oneshot::Receiver<()>,
}

impl Drop for WaitSlot<'_> {
    fn drop(&mut self) {
        let mut waiters = self.slots.waiters.lock();
        let Some(of_host) = waiters.by_host.get_mut(self.host) else { return };
        if of_host.remove(&self.arrival).is_some() {
            self.slots.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        if of_host.is_empty() {
            waiters.by_host.remove(self.host);
        }
    }
}

/// A slot for a request or upgraded connection, which marks its backend as in use. While it lives, revoking
/// the token aborts the task that created it: see [`closing`].
#[derive(Debug)]
pub(crate) struct InUse {
    pub(crate) backend: Arc<Backend>,
    pub(crate) holder: Option<Arc<Holder>>,
    slots: Arc<RequestSlots>,
    _permit: OwnedSemaphorePermit,
}

impl InUse {
    /// Takes a slot for a request on `route`. Returns `None` if the backend has used up its share.
    pub(crate) fn new(route: &Route, slots: &Arc<RequestSlots>) -> Option<Self> {
        if !slots.is_within_share(route.backend.uses()) {
            return None;
        }
        let permit = slots.in_use.clone().try_acquire_owned().ok()?;
        route.backend.begin_use();
        closing::serve(route.holder.clone());
        let backend = route.backend.clone();
        let holder = route.holder.clone();
        Some(Self { backend, holder, slots: slots.clone(), _permit: permit })
    }

    pub(crate) fn return_connection(&self, connection: Connection) {
        self.backend.return_connection(connection, &self.slots.idle);
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.backend.end_use();
        // Stop a revocation of this token from aborting the current task. The task may serve another user's
        // request next, since a load balancer reuses its connections across users.
        closing::serve(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot::error::TryRecvError;

    /// The table has fewer entries than a large proxy has slots.
    #[test]
    fn the_last_awaited_routes_are_for_hosts_with_few_waiting_requests() {
        let slots = RequestSlots::new(&Limits::new(1 << 20), TaskTracker::new());
        let scarce = true;
        let mut taken: Vec<_> =
            (0..=SCARCE_WAITERS_MAX).map(|_| slots.wait("busy", scarce).unwrap()).collect();
        taken.extend([slots.wait("quiet", scarce).unwrap(), slots.wait("busy", !scarce).unwrap()]);
        let is_displaced = |slot: &mut WaitSlot<'_>| slot.displaced.try_recv() == Err(TryRecvError::Closed);
        let displaced: Vec<_> = taken.iter_mut().map(is_displaced).collect();
        assert!(displaced[0] && !displaced[1..].contains(&true));
        assert_eq!(slots.waiting.load(Ordering::Relaxed), SCARCE_WAITERS_MAX + 2);
        drop(taken);
        assert_eq!(slots.waiting.load(Ordering::Relaxed), 0);
        assert!(slots.waiters.lock().by_host.is_empty());
    }
}
