//! Bounds the memory of all transfers in this process.
//!
//! Downloads, saves of running backends and other saves have separate lanes, so that a drain cannot hold up a start or a
//! response. A transfer first takes a turn. It may then
//! ask to be the one with a large tree, and for buffers. It waits for neither while it holds a buffer that only it could release, so
//! there is no deadlock. The waits have no limit of their own: they are fair, and the store's requests have timeouts.

use crate::error::{FilesError, Result};
use crate::progress::Progress;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Only one transfer of a lane at a time has a tree that is larger than this. It is some 5,000 files, or 1 GB.
pub(crate) const SMALL_TREE_BYTES: usize = 512 << 10;
/// A save that reads more files leaves megabytes of small allocations behind.
pub(crate) const FEW_FILES: usize = 5_000;

pub(crate) static SAVES: Lane = Lane::new(12, 16 << 20);
/// Most of these are small, and only wait for the store.
pub(crate) static LIVE_SAVES: Lane = Lane::new(32, 32 << 20);
pub(crate) static DOWNLOADS: Lane = Lane::new(12, 20 << 20);

pub(crate) type Permit = SemaphorePermit<'static>;

pub(crate) struct Lane {
    turns: Semaphore,
    large_tree: Semaphore,
    buffer_bytes: Semaphore,
    steps: AtomicU64,
}

impl Lane {
    const fn new(turns: usize, buffer_bytes: usize) -> Self {
        Self {
            turns: Semaphore::const_new(turns),
            large_tree: Semaphore::const_new(1),
            buffer_bytes: Semaphore::const_new(buffer_bytes),
            steps: AtomicU64::new(0),
        }
    }

    /// Waits for a turn. Dropping the second value cancels the transfer's blocking threads.
    pub async fn enter(&'static self, progress: &Progress) -> Result<(Arc<Turn>, CancelOnDrop)> {
        return_large_buffers_to_the_kernel();
        let _permit = self.acquire(&self.turns, 1, progress).await?;
        let turn = Arc::new(Turn {
            lane: self,
            progress: progress.clone(),
            large_tree: OnceLock::new(),
            cancelled: false.into(),
            _permit,
        });
        Ok((turn.clone(), CancelOnDrop(turn)))
    }

    async fn acquire(
        &'static self,
        from: &'static Semaphore,
        count: usize,
        progress: &Progress,
    ) -> Result<Permit> {
        let permit = progress.behind(&self.steps, from.acquire_many(count as u32)).await;
        progress.advance(0);
        permit.map_err(|_| cancelled())
    }
}

/// Once glibc has freed one large buffer, it keeps the following ones in an arena for each thread, which multiplies the budget by
/// the number of threads. A fixed threshold turns that off for the process.
fn return_large_buffers_to_the_kernel() {
    #[cfg(target_env = "gnu")]
    {
        static ONCE: std::sync::Once = std::sync::Once::new();
        // SAFETY: `mallopt` takes no pointer, and locks the allocator while it sets the value.
        ONCE.call_once(|| _ = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20) });
    }
}

/// glibc keeps free memory that lies between live allocations.
pub(crate) fn release_free_memory() {
    // SAFETY: `malloc_trim` takes no pointer, and locks each arena while it works on it.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// A running transfer. Its blocking threads share it, so the turn lasts until their memory is free too.
pub(crate) struct Turn {
    lane: &'static Lane,
    pub progress: Progress,
    large_tree: OnceLock<Permit>,
    cancelled: AtomicBool,
    _permit: Permit,
}

impl Turn {
    /// Reports progress, and fails if the transfer has been cancelled.
    pub fn step(&self, bytes: usize) -> Result<()> {
        self.progress.advance(bytes as u64);
        self.lane.steps.fetch_add(1, Relaxed);
        if self.cancelled.load(Relaxed) { Err(cancelled()) } else { Ok(()) }
    }

    pub async fn reserve(&self, bytes: usize) -> Result<Permit> {
        self.lane.acquire(&self.lane.buffer_bytes, bytes, &self.progress).await
    }

    /// Returns false if the transfer has to wait for [`Self::allow_large_tree`].
    pub fn try_allow_large_tree(&self) -> bool {
        self.large_tree.get().is_some()
            || self.lane.large_tree.try_acquire().is_ok_and(|permit| self.large_tree.set(permit).is_ok())
    }

    /// The caller must hold no buffer.
    pub async fn allow_large_tree(&self) -> Result<()> {
        if self.large_tree.get().is_none() {
            let permit = self.lane.acquire(&self.lane.large_tree, 1, &self.progress).await?;
            self.large_tree.get_or_init(|| permit);
        }
        Ok(())
    }
}

pub(crate) struct CancelOnDrop(Arc<Turn>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancelled.store(true, Relaxed);
    }
}

pub(crate) fn cancelled() -> FilesError {
    FilesError::Disk("the transfer was cancelled".into())
}

/// Runs work that uses the disk or much CPU on a thread of its own.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| FilesError::Disk(format!("a thread of the transfer failed: {error}")))?
}
