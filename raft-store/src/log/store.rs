//! The Raft log and vote in RocksDB, with group commit.
//!
//! ```text
//!  raft task ──append/vote/truncate/purge──▶ tail (memory) ──▶ queue ──▶ writer thread
//!      ▲                                                                   │ drains the queue into one batch,
//!      └──────────── callbacks, in order, after the sync ◀─────────────────┘ one WAL sync
//! ```
//!
//! One queue gives votes, appends, truncations and purges one serial order. No sync happens on the caller's thread.
//! Replication and apply read from the tail in memory, which always holds what is not yet on disk.

use super::tables::{
    CF_LOG, CF_META, KEY_COMMITTED, KEY_NAMING, KEY_PURGED, KEY_STARTS, KEY_VOTE, check_no_gap, index_key,
    last_on_disk, open_db, read_disk, read_meta, table, write_meta,
};
use super::tail::Tail;
use super::writer::{BeforePurge, LogInner, Op, write_batch};
use crate::identity::naming::{Disk, Naming};
use crate::raft::encoding::{WireLogId, WireVote, decode_entry};
use crate::raft::stamper::Stamper;
use crate::raft::types::{LogEntry, LogId, Vote};
use crate::rocksdb::health::{background_errors, check_tables, scrub_table};
use crate::system::files::{io_error, make_dir_atomically, sync_parent};
use crate::system::io_timing::IoTimer;
use crate::system::raft_thread::{may_wait_for_disk, run_blocking};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{Direction, IteratorMode};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

/// The log of one replica. Cloning it is cheap.
#[derive(Clone)]
pub struct LogStore {
    pub(super) shared: Arc<LogInner>,
}

impl LogStore {
    /// Opens the log in `dir`, or creates an empty one with a new disk identity.
    pub fn open(dir: &Path, stamper: Arc<Stamper>, before_purge: BeforePurge) -> io::Result<Self> {
        if !dir.try_exists()? {
            // Create the database atomically, since RocksDB takes several steps and the power may fail.
            make_dir_atomically(dir, |aside| open_db(aside).map(drop))?;
        }
        let db = open_db(dir)?;
        sync_parent(dir)?;
        let disk = read_disk(&db)?;
        let naming = read_meta::<Naming>(&db, KEY_NAMING)?;
        let purged = read_meta::<WireLogId>(&db, KEY_PURGED)?.map(LogId::from);
        let committed = read_meta::<WireLogId>(&db, KEY_COMMITTED)?.map(LogId::from);
        let vote = read_meta::<WireVote>(&db, KEY_VOTE)?.map(Vote::from);
        let last = last_on_disk(&db, purged)?.map(|entry| entry.log_id);
        let last = last.max(purged);
        let next = last.map_or(0, |id| id.index + 1);
        if let Some(purged) = purged
            && last.is_some_and(|last| last.index > purged.index)
        {
            check_no_gap(&db, purged.index)?;
        }
        let tail = Tail {
            first: next,
            flushed: next.saturating_sub(1),
            last,
            purged,
            vote,
            committed,
            ..Tail::default()
        };
        let (queue, ops) = mpsc::channel();
        let shared = Arc::new(LogInner {
            db,
            appended_bytes: AtomicU64::new(0),
            tail: Mutex::new(tail),
            disk,
            naming: Mutex::new(naming),
            queue,
            stamper,
            writer: Mutex::new(None),
            before_purge,
            purger: Mutex::default(),
            timer: IoTimer::default(),
            truncation: Arc::default(),
        });
        let this = Self { shared: shared.clone() };
        this.refresh_last_stamp()?;
        // The thread holds the database only weakly between batches, so that dropping the store closes it.
        let weak = Arc::downgrade(&shared);
        let writer = std::thread::Builder::new().name("log-writer".into()).spawn(move || {
            let mut failed = None;
            while let Ok(first) = ops.recv() {
                let Some(shared) = weak.upgrade() else { break };
                if !write_batch(&shared, &ops, first, &mut failed) {
                    break;
                }
            }
        })?;
        *shared.writer.lock() = Some(writer);
        Ok(this)
    }

    /// Durably records a process start on this disk. Call it once in each process that will connect to peers.
    /// [`Self::disk`] shows the new start only after the log is reopened. Blocks on the disk.
    pub fn count_start(&self) -> io::Result<()> {
        may_wait_for_disk();
        let mut starts = self.shared.disk.starts.clone();
        starts.begin();
        write_meta(&self.shared.db, KEY_STARTS, &starts)
    }

    pub fn disk(&self) -> &Disk {
        &self.shared.disk
    }

    /// Returns this disk's cluster id and member id, if they were assigned.
    pub fn naming(&self) -> Option<Naming> {
        self.shared.naming.lock().clone()
    }

    /// Durably assigns a cluster id and member id unless the disk has them, and returns those in effect. The
    /// one update allowed is that the coordinator of `cluster init` adds the members' disk identities. Blocks
    /// on the disk.
    pub fn name(&self, naming: &Naming) -> io::Result<Naming> {
        may_wait_for_disk();
        let mut held = self.shared.naming.lock();
        if let Some(before) = held.as_ref()
            && !(before.is_same_member(naming) && before.is_unfinished_init())
        {
            return Ok(before.clone());
        }
        write_meta(&self.shared.db, KEY_NAMING, naming)?;
        *held = Some(naming.clone());
        Ok(naming.clone())
    }

    /// Returns the last entry that this replica knows to be committed.
    pub fn committed(&self) -> Option<LogId> {
        let tail = self.shared.tail();
        tail.committed.min(tail.last).max(tail.purged)
    }

    /// Raises the commit index to at least `applied`, because the commit index stored on disk can lag.
    pub fn note_applied(&self, applied: Option<LogId>) {
        let mut tail = self.shared.tail();
        tail.committed = tail.committed.max(applied);
    }

    /// Drains the queue, then stops and joins the writer thread.
    pub fn stop(&self) {
        let purger = self.shared.purger.lock().take();
        if let Some(purger) = purger {
            let _ = purger.join();
        }
        let _ = self.shared.queue.send(Op::Stop);
        let writer = self.shared.writer.lock().take();
        if let Some(writer) = writer {
            let _ = writer.join();
        }
    }

    pub fn appended_bytes(&self) -> u64 {
        self.shared.appended_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if the log has never had a vote or an entry.
    pub fn is_pristine(&self) -> bool {
        let tail = self.shared.tail();
        tail.last.is_none() && tail.vote.is_none()
    }

    pub fn timer(&self) -> &IoTimer {
        &self.shared.timer
    }

    /// Returns the count of RocksDB's background errors, after which it stops accepting writes.
    pub fn background_errors(&self) -> u64 {
        background_errors(&self.shared.db)
    }

    /// Reads the whole log from disk to verify every checksum. See [`scrub_table`].
    pub fn scrub(&self, mut pause: impl FnMut() -> bool) -> io::Result<()> {
        let db = &self.shared.db;
        for name in [CF_LOG, CF_META] {
            let cf = table(db, name)?;
            scrub_table(db, cf, &mut pause)?;
        }
        check_tables(db, db.path(), &mut pause)
    }

    pub fn entry(&self, index: u64) -> io::Result<Option<LogEntry>> {
        Ok(self.read(index, index + 1, 1, usize::MAX)?.pop())
    }

    /// Returns the vote, the last log id and the purge point.
    pub fn ends(&self) -> (Option<Vote>, Option<LogId>, Option<LogId>) {
        let tail = self.shared.tail();
        (tail.vote, tail.last, tail.purged)
    }

    /// Reads the part of `[start, end)` that is in memory. Also returns the range before it that must be read from
    /// disk, which may be empty.
    fn read_memory(
        &self,
        start: u64,
        end: u64,
        entries_max: u64,
        bytes_max: usize,
    ) -> io::Result<(Range<u64>, Vec<LogEntry>)> {
        let end = end.min(start.saturating_add(entries_max));
        let tail = self.shared.tail();
        let start = tail.first_unpurged(start);
        let from = start.max(tail.first);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for at in from..end.min(tail.next_index()) {
            let held = &tail.entries[usize::try_from(at - tail.first).map_err(io_error)?];
            bytes += held.bytes;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(held.entry.clone());
        }
        Ok((start..end.min(tail.first), entries))
    }

    /// Reads the entries in `[start, end)` from memory, and evicted ones from disk.
    fn read(&self, start: u64, end: u64, entries_max: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let (on_disk, mut from_memory) = self.read_memory(start, end, entries_max, bytes_max)?;
        if on_disk.is_empty() {
            return Ok(from_memory);
        }
        let (mut entries, is_complete) = self.read_disk(on_disk.start, on_disk.end, bytes_max)?;
        if is_complete {
            entries.append(&mut from_memory);
        }
        Ok(entries)
    }

    /// Like [`Self::read`], but does disk reads on a blocking thread.
    pub(super) async fn read_off_thread(
        &self,
        start: u64,
        end: u64,
        entries_max: u64,
        bytes_max: usize,
    ) -> io::Result<Vec<LogEntry>> {
        let (on_disk, from_memory) = self.read_memory(start, end, entries_max, bytes_max)?;
        if on_disk.is_empty() {
            return Ok(from_memory);
        }
        let this = self.clone();
        // Keep the log from being truncated during the read. If a truncation is already running, read without
        // the lock: only committed entries are read at that time, and those are never truncated.
        let guard = self.shared.truncation.clone().try_read_owned();
        let reading = run_blocking(move || {
            let _guard = guard;
            this.read(start, end, entries_max, bytes_max)
        });
        reading.await
    }

    /// Reads `[start, disk_end)` from disk. Also returns false if `bytes_max` cut the result short.
    pub(super) fn read_disk(
        &self,
        start: u64,
        disk_end: u64,
        bytes_max: usize,
    ) -> io::Result<(Vec<LogEntry>, bool)> {
        may_wait_for_disk();
        let cf = table(&self.shared.db, CF_LOG)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut expected = None;
        let rows = self.shared.db.iterator_cf(cf, IteratorMode::From(&index_key(start), Direction::Forward));
        // Read the purge point only after creating the iterator. Then any entry that a concurrent purge has
        // removed from the iterator's view is below `first`, and is not mistaken for a hole.
        let first = self.shared.tail().first_unpurged(start);
        for row in rows {
            let (key, value) = row.map_err(io_error)?;
            let index = u64::from_be_bytes(key.as_ref().try_into().map_err(io_error)?);
            if index >= disk_end {
                break;
            }
            if index < first {
                continue;
            }
            if expected.is_some_and(|expected| expected != index) {
                return Err(io_error(format!("the log has a hole before index {index}")));
            }
            expected = Some(index + 1);
            bytes += value.len();
            if bytes > bytes_max && !entries.is_empty() {
                return Ok((entries, false));
            }
            entries.push(decode_entry(index, &Bytes::from(value)).map_err(io_error)?);
        }
        // Fail if the entries read from disk end before `disk_end`, where those in memory begin.
        if expected.is_some_and(|expected| expected != disk_end) {
            return Err(io_error(format!("the log has a hole before index {disk_end}")));
        }
        Ok((entries, true))
    }

    /// Resets cluster time to the last timestamp that is still in the log. If a truncated entry's timestamp
    /// counted, keys that the surviving leader has granted would expire early (invariant 3).
    pub(super) fn refresh_last_stamp(&self) -> io::Result<()> {
        let (mut at, purged) = {
            let tail = self.shared.tail();
            (tail.last.map_or(0, |id| id.index), tail.purged.map_or(0, |id| id.index))
        };
        let mut stamp_ms = 0;
        while at > purged {
            if let Some(stamp) = self.entry(at)?.and_then(|entry| entry.stamp()) {
                stamp_ms = stamp.cluster_time_ms;
                break;
            }
            at -= 1;
        }
        self.shared.stamper.set_last_in_log(stamp_ms);
        Ok(())
    }
}
