//! Bounds the memory of all transfers in this process, so that no key's transfer holds up another's.
//!
//! Downloads, saves of running backends and other saves have separate budgets (*lanes*), so that draining a
//! drone cannot delay a backend's start or response. A transfer first takes a slot, which includes a small
//! buffer. A large one also needs memory for its file listing, and buffers for packs. Namespaces share all
//! three fairly. Within a namespace, buffers are granted in order.
//!
//! A transfer never waits while it holds a shared buffer that only it could release, so there is no deadlock.
//! The waits need no timeout: they are fair, and the store's requests have timeouts.

pub(crate) mod machine_load;
pub(crate) mod priority;
pub(crate) mod progress;
pub(crate) mod shares;
pub(crate) mod throttle;

use crate::budget::progress::Progress;
use crate::budget::shares::{Share, Shares};
use crate::budget::throttle::{Load, ThrottlePermit};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A save's listing above this size (about 5,000 files, or 1 GB of data) must reserve memory first.
pub(crate) const SMALL_TREE_BYTES: usize = 512 << 10;
/// After a save of more files than this, the megabytes of heap that it freed are returned to the kernel.
pub(crate) const FEW_FILES: usize = 5_000;
/// The size of the private buffer that each running transfer has, besides the shared ones.
pub(crate) const OWN_BUFFER_BYTES: usize = 512 << 10;
/// The limit on the shared buffer memory that one transfer may hold.
const TRANSFER_BUFFER_BYTES: usize = 20 << 20;
const LANE_BUFFER_BYTES: usize = 40 << 20;
/// The memory budget for saves' listings in one [`Lane`], by stored size. In memory they take far more.
const LANE_TREE_BYTES: usize = 32 << 20;

pub(crate) static SAVES: LazyLock<Lane> = LazyLock::new(|| Lane::new(24, Some(LANE_TREE_BYTES)));
/// The lane for saves of running backends. It has many slots, since most of these saves are small. It has no
/// memory budget for listings, since a running backend's listing stays in memory anyway.
pub(crate) static LIVE_SAVES: LazyLock<Lane> = LazyLock::new(|| Lane::new(64, None));
pub(crate) static DOWNLOADS: LazyLock<Lane> = LazyLock::new(|| Lane::new(32, Some(LANE_TREE_BYTES)));

pub(crate) struct Permit {
    /// Reserves the transfer's private buffer. With `shared`, it counts against its cap on shared memory.
    own: OwnedSemaphorePermit,
    shared: Option<Share>,
}

impl Permit {
    pub fn bytes(&self) -> usize {
        self.own.num_permits()
    }

    pub fn shrink_to(&mut self, bytes: usize) {
        drop(self.own.split(self.bytes().saturating_sub(bytes)));
        if let Some(shared) = &mut self.shared {
            shared.shrink_to(bytes);
        }
    }
}

pub(crate) struct Lane {
    slots: Shares,
    tree_bytes: Option<Shares>,
    buffer_bytes: Shares,
    steps: AtomicU64,
}

impl Lane {
    fn new(slots: usize, tree_bytes: Option<usize>) -> Self {
        Self {
            slots: Shares::new(slots),
            tree_bytes: tree_bytes.map(Shares::new),
            buffer_bytes: Shares::new(LANE_BUFFER_BYTES),
            steps: AtomicU64::new(0),
        }
    }

    /// Waits until this lane admits a transfer. Dropping the second value cancels its blocking threads.
    pub async fn enter(&'static self, key: &KeyStore, progress: &Progress) -> (Arc<Transfer>, CancelOnDrop) {
        return_large_buffers_to_the_kernel();
        let (namespace, _) = key.names();
        let _share = self.wait(progress, self.slots.acquire(namespace, 1)).await;
        let transfer = Arc::new(Transfer {
            lane: self,
            namespace: namespace.to_owned(),
            progress: progress.clone(),
            own_buffer: Arc::new(Semaphore::new(OWN_BUFFER_BYTES)),
            buffer_limit: Arc::new(Semaphore::new(TRANSFER_BUFFER_BYTES)),
            large_tree: OnceLock::new(),
            cancelled: false.into(),
            _share,
        });
        (transfer.clone(), CancelOnDrop(transfer))
    }

    async fn wait<T>(&'static self, progress: &Progress, wait: impl Future<Output = T>) -> T {
        let got = progress.behind(&self.steps, wait).await;
        progress.advance(0);
        got
    }
}

/// Fixes glibc's mmap threshold. By default glibc raises it after a large buffer is freed and then caches
/// such buffers in per-thread arenas, which multiplies the budget by the number of threads.
fn return_large_buffers_to_the_kernel() {
    #[cfg(target_env = "gnu")]
    {
        static ONCE: std::sync::Once = std::sync::Once::new();
        // SAFETY: `mallopt` takes no pointer, and locks the allocator while it sets the value.
        ONCE.call_once(|| _ = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20) });
    }
}

/// Returns free heap pages to the kernel. glibc otherwise keeps those between live allocations.
pub(crate) fn release_free_memory() {
    // SAFETY: `malloc_trim` takes no pointer, and locks each arena while it works on it.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// A running transfer. Its blocking threads share it, so its slot is held until their memory is free too.
pub(crate) struct Transfer {
    lane: &'static Lane,
    namespace: String,
    pub progress: Progress,
    own_buffer: Arc<Semaphore>,
    buffer_limit: Arc<Semaphore>,
    large_tree: OnceLock<Share>,
    cancelled: AtomicBool,
    _share: Share,
}

impl Transfer {
    /// Reports progress, and fails if the transfer has been cancelled.
    pub fn step(&self, bytes: usize) -> Result<()> {
        self.progress.advance(bytes as u64);
        self.lane.steps.fetch_add(1, Relaxed);
        if self.cancelled.load(Relaxed) { Err(cancelled()) } else { Ok(()) }
    }

    /// Waits while this namespace is rate-limited in favour of others, unless `bytes` fit the private buffer.
    pub async fn pace(&self, load: Load, bytes: usize) -> ThrottlePermit {
        if bytes <= OWN_BUFFER_BYTES {
            return ThrottlePermit::default();
        }
        self.lane.wait(&self.progress, ThrottlePermit::take(&self.namespace, load)).await
    }

    pub async fn reserve(&self, bytes: usize) -> Result<Permit> {
        let own = async {
            let own = Arc::clone(&self.own_buffer).acquire_many_owned(bytes as u32).await.ok()?;
            Some(Permit { own, shared: None })
        };
        let shared = async {
            let own = Arc::clone(&self.buffer_limit).acquire_many_owned(bytes as u32).await.ok()?;
            Some(Permit { own, shared: Some(self.lane.buffer_bytes.acquire(&self.namespace, bytes).await) })
        };
        let either = async {
            tokio::select! {
                biased;
                permit = own, if bytes <= OWN_BUFFER_BYTES => permit,
                permit = shared => permit,
            }
        };
        self.lane.wait(&self.progress, either).await.ok_or_else(cancelled)
    }

    pub fn try_reserve_shared(&self, bytes: usize) -> Option<Permit> {
        let own = Arc::clone(&self.buffer_limit).try_acquire_many_owned(bytes as u32).ok()?;
        Some(Permit { own, shared: Some(self.lane.buffer_bytes.try_acquire(&self.namespace, bytes)?) })
    }

    /// Reserves memory for a large listing, once per transfer. Returns false if that would have to wait.
    pub fn try_allow_large_tree(&self, bytes: usize) -> bool {
        let (Some(shares), None) = (&self.lane.tree_bytes, self.large_tree.get()) else {
            return true;
        };
        shares.try_acquire(&self.namespace, bytes).is_some_and(|share| self.large_tree.set(share).is_ok())
    }

    /// Waits for the memory for a large listing. The caller must hold no buffer, or it could deadlock.
    pub async fn allow_large_tree(&self, bytes: usize) {
        if let (Some(shares), None) = (&self.lane.tree_bytes, self.large_tree.get()) {
            let share = self.lane.wait(&self.progress, shares.acquire(&self.namespace, bytes)).await;
            self.large_tree.get_or_init(|| share);
        }
    }
}

pub(crate) struct CancelOnDrop(Arc<Transfer>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancelled.store(true, Relaxed);
    }
}

pub(crate) fn cancelled() -> FilesError {
    FilesError::Disk("the transfer was cancelled".into())
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| FilesError::Disk(format!("a thread of the transfer failed: {error}")))?
}

/// Calls [`crate::yielding`], and converts a failure to start the thread into a [`FilesError`].
pub(crate) fn yielding<T: Send>(is_bulk: bool, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    crate::yielding(is_bulk, work)
        .map_err(|error| FilesError::Disk(format!("cannot start a thread for the transfer: {error}")))?
}
