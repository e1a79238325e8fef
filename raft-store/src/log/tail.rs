//! The end of the log in memory.

use crate::raft::types::{LogEntry, LogId, Vote};
use std::collections::VecDeque;

/// Most bytes of flushed entries kept in memory.
const TAIL_BYTES_MAX: usize = 32 << 20;
/// Most flushed entries kept in memory.
const TAIL_ENTRIES_MAX: usize = 16_384;

/// An entry and its size.
pub struct TailEntry {
    pub entry: LogEntry,
    pub bytes: usize,
}

/// What is known of the log without reading the disk.
#[derive(Default)]
pub struct Tail {
    pub entries: VecDeque<TailEntry>,
    /// Index of the first entry in `entries`, or where it would be.
    pub first: u64,
    pub bytes: usize,
    /// All entries up to here are on disk.
    pub flushed: u64,
    pub last: Option<LogId>,
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

impl Tail {
    /// The first index from `start` on that is not purged.
    pub fn first_unpurged(&self, start: u64) -> u64 {
        self.purged.map_or(start, |purged| start.max(purged.index + 1))
    }

    /// The index that the next entry gets.
    pub fn next_index(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Forgets the oldest entries that are on disk, if there are too many.
    pub fn evict(&mut self) {
        while (self.entries.len() > TAIL_ENTRIES_MAX || self.bytes > TAIL_BYTES_MAX)
            && self.first <= self.flushed
        {
            self.pop_front();
        }
    }

    /// Forgets the oldest entry.
    pub fn pop_front(&mut self) {
        if let Some(evicted) = self.entries.pop_front() {
            self.bytes -= evicted.bytes;
            self.first += 1;
        }
    }
}
