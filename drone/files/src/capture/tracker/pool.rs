//! Shares the kernel's inotify instances and watches among a drone's keys.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// A drone's remaining inotify instances and watches, and its counts of missed changes. Clones share it.
#[derive(Debug, Clone)]
pub struct WatchPool(Arc<PoolCounts>);

#[derive(Debug, Default)]
struct PoolCounts {
    instances: AtomicUsize,
    watches: AtomicUsize,
    /// The number of tracked directories that were refused an inotify instance or watch.
    short: AtomicUsize,
    missed_changes: AtomicU64,
}

impl WatchPool {
    /// Sizes the pool below the kernel's per-user limits, leaving room for systemd and container engines.
    pub fn from_kernel_limits() -> Self {
        let limit = |name: &str| {
            let text = std::fs::read_to_string(format!("/proc/sys/fs/inotify/{name}")).unwrap_or_default();
            text.trim().parse::<usize>().unwrap_or(0)
        };
        Self::new(limit("max_user_instances") / 2, limit("max_user_watches") / 4 * 3)
    }

    /// Creates a pool. A tracker takes two inotify instances, a watch per inode, and another per directory.
    pub fn new(instances: usize, watches: usize) -> Self {
        Self(Arc::new(PoolCounts {
            instances: instances.into(),
            watches: watches.into(),
            ..PoolCounts::default()
        }))
    }

    /// Returns true if any directory was refused inotify watches, so that its saves must poll for changes.
    pub fn is_short(&self) -> bool {
        self.0.short.load(Relaxed) > 0
    }

    /// Returns how many changes tracking has missed, and an audit or a final save has found. Each is a bug.
    pub fn missed_changes(&self) -> u64 {
        self.0.missed_changes.load(Relaxed)
    }

    pub(crate) fn count_missed_change(&self, dir: &std::path::Path, path: &[u8]) {
        self.0.missed_changes.fetch_add(1, Relaxed);
        let path = crate::transfer::disk::shown(path);
        tracing::warn!(dir = %dir.display(), "a change to {path} was missed by earlier saves, and is saved now; please report this");
    }

    pub(super) fn take_instance(&self) -> bool {
        take(&self.0.instances)
    }

    pub(super) fn take_watch(&self) -> bool {
        take(&self.0.watches)
    }

    pub(super) fn has_watches(&self) -> bool {
        self.0.watches.load(Relaxed) > 0
    }

    pub(super) fn give_back(&self, instances: usize, watches: usize) {
        self.0.instances.fetch_add(instances, Relaxed);
        self.0.watches.fetch_add(watches, Relaxed);
    }

    pub(super) fn shortage(&self) -> Shortage {
        self.0.short.fetch_add(1, Relaxed);
        Shortage(self.clone())
    }
}

fn take(left: &AtomicUsize) -> bool {
    left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
}

/// Counts a directory as short of inotify watches until this value is dropped.
pub(super) struct Shortage(WatchPool);

impl Drop for Shortage {
    fn drop(&mut self) {
        self.0.0.short.fetch_sub(1, Relaxed);
    }
}
