//! Implements openraft's log storage traits.

use super::store::LogStore;
use super::tables::delete_purged_files;
use super::tail::TailEntry;
use super::writer::Op;
use crate::raft::encoding::encode_entry;
use crate::raft::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::system::files::io_error;
use crate::system::raft_thread::run_blocking;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{OptionalSend, entry::RaftEntry};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

const READ_ENTRIES_MAX: u64 = 1024;
/// Most bytes that one replication read returns (a single larger entry still goes alone).
const READ_BYTES_MAX: usize = 4 << 20;

fn writer_stopped<E>(_: E) -> io::Error {
    io_error("the log's writer has stopped")
}

impl LogStore {
    fn send(&self, op: Op) -> io::Result<()> {
        self.shared.queue.send(op).map_err(writer_stopped)
    }

    async fn wait(done: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
        done.await.map_err(writer_stopped)?
    }

    /// Makes the state durable, then records that the log is purged up to `upto`. Blocks on the disk.
    fn write_purge_point(&self, upto: LogId) -> io::Result<()> {
        (self.shared.before_purge)()
            .map_err(|error| io_error(format!("making the state durable failed: {error}")))?;
        let (done, written) = oneshot::channel();
        self.send(Op::Purge { upto, done })?;
        written.blocking_recv().map_err(writer_stopped)?
    }

    /// Purges the log up to the installed snapshot `held`, if a crash interrupted that purge. openraft would
    /// skip the purge, leaving a gap, if the log's last entry has a later term than the snapshot.
    pub async fn finish_install(&mut self, held: LogId) -> io::Result<()> {
        let last = self.shared.tail().last;
        if last.is_some_and(|last| last > held && last.index < held.index) {
            self.purge(held).await?;
        }
        Ok(())
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (start, end) = bounds(&range);
        self.read_off_thread(start, end, u64::MAX, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.tail().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let entries = self.read_off_thread(start, end, READ_ENTRIES_MAX, READ_BYTES_MAX).await?;
        // Fail on a gap: openraft forbids an empty result, and never purges entries that replication needs.
        if start < end && entries.first().is_none_or(|first| first.log_id.index != start) {
            return Err(io_error(format!("the log lacks entry {start}, which replication needs")));
        }
        Ok(entries)
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(at) => *at,
        Bound::Excluded(at) => at + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(at) => at.saturating_add(1),
        Bound::Excluded(at) => *at,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let tail = self.shared.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        self.send(Op::Vote { vote: *vote, done })?;
        Self::wait(saved).await?;
        self.shared.tail().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.tail().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // After a crash, the stored commit index may be ahead of the last entry, so cap it.
        let tail = self.shared.tail();
        Ok(tail.committed.min(tail.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        let mut total = 0;
        let mut last = 0;
        {
            let mut tail = self.shared.tail();
            for entry in entries {
                let encoded = encode_entry(&entry)?;
                let index = entry.index();
                if tail.entries.is_empty() {
                    tail.first = index;
                }
                assert!(
                    index == tail.next_index(),
                    "the log must have no hole: {index} after {:?}",
                    tail.last
                );
                if let Some(stamp) = entry.stamp() {
                    self.shared.stamper.set_last_in_log(stamp.cluster_time_ms);
                }
                last = index;
                total += encoded.len();
                tail.bytes += encoded.len();
                tail.last = Some(entry.log_id);
                tail.entries.push_back(TailEntry { entry, bytes: encoded.len() });
                rows.push((index, encoded));
            }
        }
        self.shared.appended_bytes.fetch_add(total as u64, Ordering::Relaxed);
        self.send(Op::Append { rows, last, bytes: total, callback })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let _no_reads = self.shared.truncation.write().await;
        {
            let mut tail = self.shared.tail();
            // Never truncate committed entries, which may be applied already. openraft should never ask for
            // that; `transport::contradiction` detects a leader whose log conflicts with them.
            if let Some(committed) = tail.committed.filter(|committed| committed.index >= from) {
                return Err(io_error(format!(
                    "a leader wants entries from {from} on removed, but entries up to {} are committed and applied \
                     here: acknowledged entries were lost elsewhere. Stop all members and compare their logs",
                    committed.index
                )));
            }
            while tail.next_index() > from && !tail.entries.is_empty() {
                if let Some(cut) = tail.entries.pop_back() {
                    tail.bytes -= cut.bytes;
                }
            }
            if tail.entries.is_empty() {
                tail.first = from;
            }
            tail.flushed = tail.flushed.min(from.saturating_sub(1));
            if tail.last.is_some_and(|last| last.index >= from) {
                tail.last = last_log_id;
            }
        }
        let (done, truncated) = oneshot::channel();
        self.send(Op::Truncate { from, done })?;
        Self::wait(truncated).await?;
        let this = self.clone();
        run_blocking(move || this.refresh_last_stamp()).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let continues = {
            let mut tail = self.shared.tail();
            let continues = tail.last.is_some_and(|last| last.index >= log_id.index);
            tail.purged = tail.purged.max(Some(log_id));
            while tail.first <= log_id.index && !tail.entries.is_empty() {
                tail.pop_front();
            }
            if tail.entries.is_empty() {
                tail.first = tail.first.max(log_id.index + 1);
            }
            if !continues {
                // End the log at `log_id`, even if the old last entry (uncommitted) has a later term.
                tail.last = Some(log_id);
            }
            if tail.last == tail.purged {
                // The log is now empty, so forget the cluster time stamped on its last entry, which may have
                // been uncommitted. Cluster time then continues from the applied state.
                self.shared.stamper.set_last_in_log(0);
            }
            continues
        };
        // Purge on a separate thread: votes and entries need the writer, and heartbeats need this task.
        let this = self.clone();
        let (done, purged) = oneshot::channel();
        {
            let mut purger = self.shared.purger.lock();
            let earlier = purger.take();
            let thread = std::thread::Builder::new().name("log-purger".into()).spawn(move || {
                // Purges run in order, because the purge point must never move back.
                if let Some(earlier) = earlier {
                    let _ = earlier.join();
                }
                let written = this.write_purge_point(log_id);
                let _ = done.send(written.as_ref().map(|_| ()).map_err(io_error));
                if let Err(error) = written.and_then(|()| delete_purged_files(&this.shared.db, log_id.index))
                {
                    // Sending fails only while the log is being closed.
                    let _ = this.send(Op::Failed { why: error.to_string() });
                }
            })?;
            *purger = Some(thread);
        }
        if continues {
            // Do not wait for the purge: a crash before it finishes only leaves a longer log.
            return Ok(());
        }
        // A snapshot replaced the whole log. Wait, so that no later entry is written before the purge is.
        Self::wait(purged).await
    }
}
