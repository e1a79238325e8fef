//! The state that a client and its clones share with their tasks: lock rounds, retried releases, and watches
//! that are starting.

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

/// Most retried releases in flight while they succeed.
const RELEASE_SLOTS: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct BackgroundWork {
    pub(crate) rounds: LockRounds,
    pub(crate) releases: ReleaseRetries,
    pub(crate) watches: StartingWatches,
}

/// The rounds of a client and its clones.
#[derive(Debug, Default)]
pub(crate) struct LockRounds {
    pub(crate) classes: Mutex<HashMap<LeaseClass, RoundsOfClass>>,
    pub(crate) next_serial: AtomicU64,
}

/// What the locks of a round have in common, besides their namespace.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LeaseClass {
    pub(crate) cluster: ClusterRef,
    /// A lease is renewed by the runtime that acquired it, since any other may be idle or shut down.
    pub(crate) runtime: runtime::Id,
    /// The requested ttl. It is unknown for an adopted lock, and the cluster may have lowered it.
    pub(crate) ttl_ms: Option<u64>,
    /// The granted time from renewal to soft deadline, which tells those ttls apart.
    pub(crate) window_ms: u64,
}

#[derive(Debug)]
pub(crate) struct RoundsOfClass {
    pub(crate) slots: Arc<Semaphore>,
    pub(crate) by_namespace: HashMap<String, VecDeque<RunningRound>>,
}

#[derive(Debug)]
pub(crate) struct RunningRound {
    /// Weak, so that the round ends with its last lease.
    pub(crate) changes: mpsc::WeakUnboundedSender<RoundChange>,
    /// The free bytes of its request.
    pub(crate) room: Arc<Semaphore>,
}

/// What a lease tells its round. It sends each of these once, which bounds the queue.
#[derive(Debug)]
pub(crate) enum RoundChange {
    Add { id: LeaseId, name: String, sender: LeaseSender },
    Remove(LeaseId),
}

/// Paces the retried releases of a client and its clones.
#[derive(Debug)]
pub(crate) struct ReleaseRetries {
    pub(crate) is_failing: AtomicBool,
    /// Held for a whole request while releases fail, so that only one is in flight.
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

/// The watches of a client that begin "now", and do not know their position yet.
#[derive(Debug, Default)]
pub(crate) struct StartingWatches(Mutex<Vec<Shared<oneshot::Receiver<()>>>>);

impl StartingWatches {
    /// Counts a watch as starting until the result is dropped.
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
