use crate::raft::types::{LogEntry, LogId, Vote};
use std::collections::VecDeque;

/// Most bytes of flushed entries kept in memory.
const TAIL_BYTES_MAX: usize = 32 << 20;
/// Most flushed entries kept in memory.
const TAIL_ENTRIES_MAX: usize = 16_384;

pub struct TailEntry {
    pub entry: LogEntry,
    pub bytes: usize,
}

/// The in-memory end of the log, with the vote and the log's positions.
#[derive(Default)]
pub struct Tail {
    pub entries: VecDeque<TailEntry>,
    /// The index of the first entry in `entries`, or of the next entry if it is empty.
    pub first: u64,
    pub bytes: usize,
    /// The index up to which all entries are on disk.
    pub flushed: u64,
    pub last: Option<LogId>,
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

impl Tail {
    pub fn first_unpurged(&self, start: u64) -> u64 {
        self.purged.map_or(start, |purged| start.max(purged.index + 1))
    }

    pub fn next_index(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Evicts the oldest flushed entries until the tail is within its limits.
    pub fn evict(&mut self) {
        while (self.entries.len() > TAIL_ENTRIES_MAX || self.bytes > TAIL_BYTES_MAX)
            && self.first <= self.flushed
        {
            self.pop_front();
        }
    }

    pub fn pop_front(&mut self) {
        if let Some(evicted) = self.entries.pop_front() {
            self.bytes -= evicted.bytes;
            self.first += 1;
        }
    }
}
