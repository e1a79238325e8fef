//! The disk of a controller: what of its log, its state and its name survives a crash.

use super::state::Image;
use crate::dice::Dice;
use holdfast_raft_store::DiskIdentity;
use holdfast_raft_store::simulated::{LogEntry, LogId, Naming, SnapshotMeta, Starts, Vote};
use parking_lot::Mutex;
use rand::RngExt;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A log: entries, and what else is stored beside them.
#[derive(Clone, Default)]
pub struct Log {
    /// Index of the first entry, or where it would be.
    pub first: u64,
    pub entries: VecDeque<LogEntry>,
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

impl Log {
    pub fn last(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    pub fn next_index(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub fn append(&mut self, entry: LogEntry) {
        assert!(
            entry.log_id.index == self.next_index(),
            "a hole in the log: {} after {:?}",
            entry.log_id,
            self.last()
        );
        self.entries.push_back(entry);
    }

    pub fn truncate(&mut self, from: u64) {
        while self.next_index() > from && self.entries.pop_back().is_some() {}
    }

    pub fn purge(&mut self, upto: LogId) {
        while self.first <= upto.index && self.entries.pop_front().is_some() {
            self.first += 1;
        }
        if self.entries.is_empty() {
            self.first = self.first.max(upto.index + 1);
        }
        self.purged = self.purged.max(Some(upto));
    }

    pub fn read(&self, start: u64, end: u64) -> Vec<LogEntry> {
        let (start, end) = (start.max(self.first), end.min(self.next_index()));
        if start >= end {
            return Vec::new();
        }
        let place = |index: u64| usize::try_from(index - self.first).unwrap_or(usize::MAX);
        self.entries.range(place(start)..place(end)).cloned().collect()
    }

    /// Cluster time of the last entry that has one.
    pub fn last_stamp_ms(&self) -> u64 {
        self.entries.iter().rev().find_map(LogEntry::stamp).map_or(0, |stamp| stamp.cluster_time_ms)
    }
}

/// See the module.
pub struct Disk {
    /// Lost with the disk, like everything else on it.
    pub identity: DiskIdentity,
    pub starts: Starts,
    /// Which member this is; `None` while the process waits to be named.
    pub naming: Option<Naming>,
    pub log: Log,
    pub state: Arc<Image>,
    pub snapshot: Option<(SnapshotMeta, Arc<Image>)>,
    /// How long a sync takes at least and at most, in microseconds.
    pub sync_us: (u64, u64),
    /// Every write fails.
    pub fails: bool,
    /// Says that entries are durable before they are: a fault that the invariants must notice.
    pub lies: bool,
    dice: Dice,
}

pub type SharedDisk = Arc<Mutex<Disk>>;

/// How long a sync takes on a disk without faults, in microseconds.
const SYNC_US: (u64, u64) = (200, 3_000);

/// A new disk.
pub fn shared(dice: Dice) -> SharedDisk {
    Arc::new(Mutex::new(Disk {
        identity: DiskIdentity::given(dice.clone().random()),
        starts: Starts::default(),
        naming: None,
        log: Log::default(),
        state: Arc::default(),
        snapshot: None,
        sync_us: SYNC_US,
        fails: false,
        lies: false,
        dice,
    }))
}

impl Disk {
    /// How long the next sync takes.
    pub fn sync_time(&mut self) -> Duration {
        Duration::from_micros(self.dice.within(self.sync_us.0..=self.sync_us.1))
    }

    /// It works again.
    pub fn mend(&mut self) {
        (self.sync_us, self.fails) = (SYNC_US, false);
    }
}
