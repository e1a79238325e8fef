//! Tracks the snapshots that are being sent to followers, and defers newer ones meanwhile.
//!
//! A newer snapshot would replace the one that a broken transfer resumes, and would let the log be purged
//! past the entries that the follower needs next. Under heavy writes the follower would then never catch up.
//! The deferral is bounded ([`Transfers::hold`]).

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The longest time that sending one snapshot may delay building the next, and so delay purging the log.
const HELD_MAX: Duration = Duration::from_secs(600);
/// Sending a snapshot delays building the next only until the log has grown by this much, or by the
/// snapshot's size if that is larger. The receiver then needs another snapshot.
pub const HELD_LOG_BYTES_MAX: u64 = 1 << 30;
/// A transfer stops deferring snapshots after this long without progress.
const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(60);
/// How long a finished transfer still defers snapshots, so that replication can resume before a purge.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
struct Transfer {
    /// The snapshot's last log index.
    index: u64,
    began: Instant,
    /// The value of [`Transfers::appended_bytes`] at which this transfer stops deferring snapshots.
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
        let idle = if self.done { TRANSFER_GRACE } else { TRANSFER_IDLE_MAX };
        now.duration_since(self.last) < idle
            && now.duration_since(self.began) < HELD_MAX
            && appended_bytes < self.until_bytes
    }
}

#[derive(Default)]
pub struct Transfers {
    /// The transfers, by the id of the receiving member.
    transfers: Mutex<BTreeMap<u64, Transfer>>,
    /// The bytes appended to the log since startup. `leader_duties` updates it.
    appended_bytes: AtomicU64,
    /// The index up to which the log is purged. `leader_duties` updates it.
    purged: AtomicU64,
}

impl Transfers {
    /// Records progress in sending `target` the snapshot that ends at `index`.
    pub fn progressed(&self, target: u64, index: u64, snapshot_bytes: u64) {
        let now = Instant::now();
        let begun = Transfer::new(index, now, self.appended_bytes.load(Ordering::Relaxed), snapshot_bytes);
        let mut transfers = self.transfers.lock();
        let transfer = transfers.entry(target).or_insert(begun);
        if transfer.index != index || transfer.done {
            *transfer = begun;
        }
        transfer.last = now;
    }

    pub fn arrived(&self, target: u64) {
        if let Some(transfer) = self.transfers.lock().get_mut(&target) {
            (transfer.done, transfer.last) = (true, Instant::now());
        }
    }

    pub fn set_appended_bytes(&self, bytes: u64) {
        self.appended_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records the log's purge point. Transfers of snapshots that end before it stop deferring new snapshots.
    pub fn set_purged(&self, index: u64) {
        self.purged.store(index, Ordering::Relaxed);
    }

    /// Returns whether a new snapshot must be deferred for a current or just finished transfer.
    pub fn hold(&self) -> bool {
        let now = Instant::now();
        let mut transfers = self.transfers.lock();
        // Remove only idle transfers. `progressed` would add an active one again with its time and byte
        // limits reset, so that it could delay new snapshots for longer.
        transfers.retain(|_, transfer| now.duration_since(transfer.last) < TRANSFER_IDLE_MAX);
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
        if let Some(transfer) = transfers.transfers.lock().get_mut(&2) {
            transfer.last -= TRANSFER_GRACE;
        }
        assert!(!transfers.hold());
    }
}
