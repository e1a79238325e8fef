//! Who a simulated drone is, what it has on its disk, and what its clock shows.

use holdfast_api::BackendState;
use holdfast_api::drone::{
    Action, ActionMessage, BackendsPage, ListedBackend, MessageFromDrone, MessageToDrone,
};
use holdfast_api::limits::BACKENDS_PER_PAGE_MAX;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Who a simulated drone says it is.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Cluster (`HOST:PORT`).
    pub cluster: String,
    /// Name, beginning with `dr`.
    pub name: String,
    /// Pool.
    pub pool: String,
    /// `None` for a drone of Plane's.
    pub incarnation: Option<String>,
    /// Its data directory, which a drone of Plane's does not use.
    pub disk: Disk,
    /// Whether it announces that it takes keys with timelines of their own. Released drones and Plane's do not.
    pub own_leases: bool,
    /// Its access token; empty if the cluster needs none.
    pub token: String,
}

/// A simulated data directory: what a drone lists at registration. Clones are the same directory.
#[derive(Debug, Clone)]
pub struct Disk {
    pub(super) data_id: String,
    backends: Arc<Mutex<BTreeMap<String, ListedBackend>>>,
}

impl Disk {
    fn new(data_id: String) -> Self {
        Self { data_id, backends: Arc::default() }
    }

    pub(super) fn backends(&self) -> MutexGuard<'_, BTreeMap<String, ListedBackend>> {
        self.backends.lock()
    }

    /// Removes what is left of a backend whose end is acknowledged, as a drone does.
    pub fn forget(&self, backend: &str) {
        self.backends().remove(backend);
    }

    pub(super) fn received(&self, message: &MessageToDrone) {
        if let MessageToDrone::Action(ActionMessage {
            backend_id, action: Action::Spawn { key, .. }, ..
        }) = message
        {
            let (backend, token) = (backend_id.clone(), Some(key.token));
            let listed = ListedBackend { backend, token, state: Some(BackendState::Loading) };
            self.backends().entry(backend_id.clone()).or_insert(listed);
        }
    }

    pub(super) fn sent(&self, message: &MessageFromDrone) {
        if let MessageFromDrone::BackendEvent(event) = message
            && let Some(listed) = self.backends().get_mut(&event.backend_id)
        {
            listed.state = Some(event.state.clone());
        }
    }
}

/// Splits a drone's backend list into pages. An empty list has one.
pub(super) fn pages(listed: Vec<ListedBackend>) -> VecDeque<BackendsPage> {
    let page = |backends: &[ListedBackend]| BackendsPage { backends: backends.to_vec(), last: false };
    let mut pages: VecDeque<_> = listed.chunks(BACKENDS_PER_PAGE_MAX).map(page).collect();
    let backends = pages.pop_back().map(|page| page.backends).unwrap_or_default();
    pages.push_back(BackendsPage { backends, last: true });
    pages
}

impl Identity {
    /// A drone of the default pool.
    pub fn new(cluster: &str, name: &str, incarnation: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            name: name.to_owned(),
            pool: String::new(),
            incarnation: Some(incarnation.to_owned()),
            disk: Disk::new(format!("disk of {name}")),
            own_leases: true,
            token: String::new(),
        }
    }

    /// A drone as Plane's, which has no incarnation.
    pub fn of_plane(cluster: &str, name: &str) -> Self {
        Self { incarnation: None, own_leases: false, ..Self::new(cluster, name, "") }
    }

    /// The same drone after a restart.
    pub fn restarted(&self, incarnation: &str) -> Self {
        Self { incarnation: Some(incarnation.to_owned()), ..self.clone() }
    }
}

/// A drone's clock that a test sets: real time elapses on it from any starting point.
#[derive(Debug, Clone, Copy)]
pub struct LocalClock {
    start: Instant,
    start_ms: i64,
}

impl Default for LocalClock {
    fn default() -> Self {
        Self::reading(1_000_000)
    }
}

impl LocalClock {
    /// Reads `now_ms` now.
    pub fn reading(now_ms: i64) -> Self {
        Self { start: Instant::now(), start_ms: now_ms }
    }

    /// What it reads, in milliseconds.
    pub fn now_ms(&self) -> i64 {
        let elapsed_ms = i64::try_from(self.start.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.start_ms.saturating_add(elapsed_ms)
    }

    /// When it reads `at_ms`, or its start if that is later.
    pub(super) fn instant(&self, at_ms: i64) -> Instant {
        self.start + Duration::from_millis(u64::try_from(at_ms.saturating_sub(self.start_ms)).unwrap_or(0))
    }
}
