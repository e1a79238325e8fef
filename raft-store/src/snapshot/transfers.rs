//! Snapshots on their way to followers, which put off newer ones.
//!
//! While a snapshot is being sent no newer one is made, within bounds ([`Transfers::hold`]): a newer one would replace what a
//! broken transfer is to continue with, and would let the log be purged beyond what the follower needs next. Under many writes
//! a large snapshot would then never be followed by anything but the next snapshot.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Longest time for which one transfer puts off newer snapshots, and with them the purging of the log.
const HELD_MAX: Duration = Duration::from_secs(600);
/// A transfer no longer puts off newer snapshots once this many bytes were appended to the log since it began, or as
/// many as the snapshot has if that is more. The log is kept until then. Afterwards the receiver gets another
/// snapshot.
pub const HELD_LOG_BYTES_MAX: u64 = 1 << 30;
/// A transfer without progress for this long no longer puts off newer snapshots.
const HELD_IDLE: Duration = Duration::from_secs(60);
/// A finished transfer puts off newer snapshots for this long too: until entries are replicated to the follower,
/// which then keeps the entries that it needs in the log.
const HELD_AFTER: Duration = Duration::from_secs(5);

/// A snapshot on its way to a follower.
#[derive(Debug, Clone, Copy)]
struct Transfer {
    /// The snapshot, by its last log index.
    index: u64,
    began: Instant,
    /// [`Transfers::appended_bytes`] up to which it puts off newer ones.
    until_bytes: u64,
    last: Instant,
    done: bool,
}

impl Transfer {
    fn new(index: u64, now: Instant, appended_bytes: u64, snapshot_bytes: u64) -> Self {
        let until_bytes = appended_bytes.saturating_add(snapshot_bytes.max(HELD_LOG_BYTES_MAX));
        Self { index, began: now, until_bytes, last: now, done: false }
    }

    fn holds(&self, now: Instant, appended_bytes: u64) -> bool {
        let idle = if self.done { HELD_AFTER } else { HELD_IDLE };
        now.duration_since(self.last) < idle
            && now.duration_since(self.began) < HELD_MAX
            && appended_bytes < self.until_bytes
    }
}

#[derive(Default)]
pub struct Transfers {
    /// By the member that is the target.
    transfers: Mutex<BTreeMap<u64, Transfer>>,
    /// Bytes that were appended to the log since the start, as the leader's duties saw it last.
    appended_bytes: AtomicU64,
    /// Index up to which the log is purged, likewise.
    purged: AtomicU64,
}

impl Transfers {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Transfer>> {
        self.transfers.lock()
    }

    /// Notes progress of a transfer to `target`: of a snapshot of so many bytes that ends at `index`.
    pub fn progressed(&self, target: u64, index: u64, snapshot_bytes: u64) {
        let now = Instant::now();
        let begun = Transfer::new(index, now, self.appended_bytes.load(Ordering::Relaxed), snapshot_bytes);
        let mut transfers = self.all();
        let transfer = transfers.entry(target).or_insert(begun);
        if transfer.index != index || transfer.done {
            *transfer = begun;
        }
        transfer.last = now;
    }

    /// The snapshot has arrived at `target`.
    pub fn arrived(&self, target: u64) {
        if let Some(transfer) = self.all().get_mut(&target) {
            (transfer.done, transfer.last) = (true, Instant::now());
        }
    }

    /// Sets how many bytes were appended to the log since the start.
    pub fn set_appended_bytes(&self, bytes: u64) {
        self.appended_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the index up to which the log is purged. The log can't follow an older snapshot, so that one puts off nothing.
    pub fn set_purged(&self, index: u64) {
        self.purged.store(index, Ordering::Relaxed);
    }

    /// Whether a newer snapshot must wait for one that is being sent or has just arrived.
    pub fn hold(&self) -> bool {
        let now = Instant::now();
        let mut transfers = self.all();
        // A transfer that has timed out stays in the map, so that it does not count as a new one.
        transfers.retain(|_, transfer| now.duration_since(transfer.last) < HELD_IDLE);
        let appended_bytes = self.appended_bytes.load(Ordering::Relaxed);
        let purged = self.purged.load(Ordering::Relaxed);
        transfers.values().any(|transfer| transfer.index >= purged && transfer.holds(now, appended_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_the_log_does_not_follow_puts_off_nothing() {
        let transfers = Transfers::default();
        transfers.progressed(2, 100, 0);
        transfers.set_purged(100);
        assert!(transfers.hold());
        transfers.set_purged(101);
        assert!(!transfers.hold());
    }

    #[test]
    fn a_transfer_holds_up_snapshots_a_little_longer_and_not_forever() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut transfer = Transfer::new(7, start, 5, 0);
        assert!(transfer.holds(at(59), 5) && !transfer.holds(at(60), 5));
        transfer.last = at(590);
        assert!(transfer.holds(at(599), 5) && !transfer.holds(at(600), 5));
        let done = Transfer { done: true, ..Transfer::new(7, start, 5, 0) };
        assert!(done.holds(at(4), 5) && !done.holds(at(5), 5));
    }

    /// The log is not purged meanwhile.
    #[test]
    fn a_transfer_holds_up_snapshots_for_a_bounded_number_of_log_bytes() {
        let transfers = Transfers::default();
        transfers.set_appended_bytes(100);
        transfers.progressed(2, 7, 0);
        transfers.set_appended_bytes(99 + HELD_LOG_BYTES_MAX);
        transfers.progressed(2, 7, 0);
        assert!(transfers.hold());
        transfers.set_appended_bytes(100 + HELD_LOG_BYTES_MAX);
        transfers.progressed(2, 7, 0);
        assert!(!transfers.hold());
        // More than that is cheaper than another snapshot that is larger.
        transfers.progressed(2, 8, 2 * HELD_LOG_BYTES_MAX);
        transfers.set_appended_bytes(99 + 3 * HELD_LOG_BYTES_MAX);
        assert!(transfers.hold());
        transfers.set_appended_bytes(100 + 3 * HELD_LOG_BYTES_MAX);
        assert!(!transfers.hold());
    }

    #[test]
    fn only_a_snapshot_on_its_way_is_held() {
        let transfers = Transfers::default();
        assert!(!transfers.hold());
        transfers.arrived(2);
        assert!(!transfers.hold());
        transfers.progressed(2, 7, 0);
        assert!(transfers.hold());
        transfers.arrived(2);
        assert!(transfers.hold(), "for a moment");
        if let Some(transfer) = transfers.all().get_mut(&2) {
            transfer.last -= HELD_AFTER;
        }
        assert!(!transfers.hold());
    }
}
