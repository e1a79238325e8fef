//! Tracks a transfer's progress, for progress bars and for stall detection.

use parking_lot::Mutex;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The counters of one transfer. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<Counters>>);

#[derive(Debug, Default)]
struct Counters {
    done: u64,
    total: u64,
    steps: u64,
    /// While this transfer is queued: the step counter of the transfers ahead, and the value last read.
    behind: Option<(&'static AtomicU64, u64)>,
}

impl Progress {
    /// Returns the bytes of file data read or written so far, excluding holes.
    pub fn done(&self) -> u64 {
        self.0.lock().done
    }

    /// Returns the total bytes to transfer. For a save or an import, this is only the bytes done so far.
    pub fn total(&self) -> u64 {
        let counters = self.0.lock();
        counters.total.max(counters.done)
    }

    /// Returns the number of entries, blocks and requests handled. While this transfer is queued, the work of
    /// those ahead of it counts too, so that it does not look stalled.
    pub fn steps(&self) -> u64 {
        let counters = &mut *self.0.lock();
        if let Some((others, counted)) = &mut counters.behind {
            let before = std::mem::replace(counted, others.load(Relaxed));
            counters.steps += *counted - before;
        }
        counters.steps
    }

    pub(crate) fn begin(&self, total: u64) {
        let mut counters = self.0.lock();
        (counters.done, counters.total) = (0, total);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        let mut counters = self.0.lock();
        counters.done += bytes;
        counters.steps += 1;
    }

    /// While `wait` runs, counts the steps of the transfers ahead in the queue (`others`) as this one's own.
    pub(crate) async fn behind<T>(&self, others: &'static AtomicU64, wait: impl Future<Output = T>) -> T {
        self.0.lock().behind = Some((others, others.load(Relaxed)));
        let _waiting = DropGuard::new(&self.0, |counters| counters.lock().behind = None);
        wait.await
    }
}
