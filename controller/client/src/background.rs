//! The state of a client's background tasks: lock renewals, release retries and starting watches.

use crate::lease_state::{LeaseId, LeaseSender};
use futures::FutureExt;
use futures::future::Shared;
use holdfast_members::ClusterRef;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::runtime;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Maximum number of concurrent release retries while releases are succeeding.
const RELEASE_SLOTS: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct BackgroundWork {
    pub(crate) rounds: LockRounds,
    pub(crate) releases: ReleaseRetries,
    pub(crate) watches: StartingWatches,
}

/// The renewal rounds of a client and its clones. A round is a set of locks that one request renews.
#[derive(Debug, Default)]
pub(crate) struct LockRounds {
    pub(crate) classes: Mutex<HashMap<LeaseClass, RoundsOfClass>>,
    pub(crate) next_serial: AtomicU64,
}

/// The properties that locks must share, besides their namespace, to be renewed by one request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LeaseClass {
    pub(crate) cluster: ClusterRef,
    /// The tokio runtime that acquired the lease and runs its renewals. Other runtimes may be idle or gone.
    pub(crate) runtime: runtime::Id,
    /// The requested ttl, which the cluster may have lowered. It is unknown after `Lease::adopt`.
    pub(crate) ttl_ms: Option<u64>,
    /// The time from when a renewal is due until the soft deadline. It depends on the ttl that was granted.
    pub(crate) window_ms: u64,
}

#[derive(Debug)]
pub(crate) struct RoundsOfClass {
    pub(crate) slots: Arc<Semaphore>,
    pub(crate) by_namespace: HashMap<String, VecDeque<RunningRound>>,
}

#[derive(Debug)]
pub(crate) struct RunningRound {
    /// The channel to the renewal task. It is weak, so that the task ends when its last lease is dropped.
    pub(crate) changes: mpsc::WeakUnboundedSender<RoundChange>,
    /// The bytes left for more locks in the one request that renews this round's locks: one permit per byte.
    pub(crate) room: Arc<Semaphore>,
}

/// A message from a lease to its renewal task. A lease sends each variant once, which bounds the queue.
#[derive(Debug)]
pub(crate) enum RoundChange {
    Add { id: LeaseId, name: String, sender: LeaseSender },
    Remove(LeaseId),
}

/// Paces the retried releases of a client and its clones.
#[derive(Debug)]
pub(crate) struct ReleaseRetries {
    pub(crate) is_failing: AtomicBool,
    /// While lock releases are failing, each release request holds this, so that only one is in flight.
    pub(crate) queue: tokio::sync::Mutex<()>,
    pub(crate) slots: Semaphore,
}

impl Default for ReleaseRetries {
    fn default() -> Self {
        Self {
            is_failing: AtomicBool::new(false),
            queue: tokio::sync::Mutex::new(()),
            slots: Semaphore::new(RELEASE_SLOTS),
        }
    }
}

/// Key watches without a start position, while they wait for a controller to send the current position.
#[derive(Debug, Default)]
pub(crate) struct StartingWatches(Mutex<Vec<Shared<oneshot::Receiver<()>>>>);

impl StartingWatches {
    /// Registers a watch as starting until the returned sender is dropped.
    pub(crate) fn add(&self) -> oneshot::Sender<()> {
        let (starting, begun) = oneshot::channel();
        self.pending().push(begun.shared());
        starting
    }

    pub(crate) fn pending(&self) -> parking_lot::MutexGuard<'_, Vec<Shared<oneshot::Receiver<()>>>> {
        let mut watches = self.0.lock();
        watches.retain(|begun| begun.clone().now_or_never().is_none());
        watches
    }
}
