//! How far a transfer is, for progress bars and for telling a slow transfer from a stalled one.

use parking_lot::Mutex;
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
    /// While the transfer waits for others: their step counter, and its value when it was last read.
    behind: Option<(&'static AtomicU64, u64)>,
}

impl Progress {
    /// The bytes of files that have been read or written, without holes.
    pub fn done(&self) -> u64 {
        self.0.lock().done
    }

    /// The bytes to transfer. A save or an import cannot know them in advance, and reports those done.
    pub fn total(&self) -> u64 {
        let counters = self.0.lock();
        counters.total.max(counters.done)
    }

    /// Grows with each entry, block and request, including those of transfers that this one waits for.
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

    /// Counts the steps of `others` as this transfer's own until `wait` ends or is dropped.
    pub(crate) async fn behind<T>(&self, others: &'static AtomicU64, wait: impl Future<Output = T>) -> T {
        struct Waiting<'a>(&'a Progress);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.0.lock().behind = None;
            }
        }
        self.0.lock().behind = Some((others, others.load(Relaxed)));
        let _waiting = Waiting(self);
        wait.await
    }
}
