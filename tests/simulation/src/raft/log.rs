//! The log of a process, as openraft uses it. What is written is durable once a sync has ended; until then a crash may lose
//! it. It follows the log of `raft-store` step by step (`raft-store/src/log/storage.rs`), but for RocksDB and the threads.

use super::Simulated;
use super::disk::{Log, SharedDisk};
use super::state::SharedState;
use crate::dice::Dice;
use crate::invariants::observe;
use crate::runtime::{SimRuntime, boot_ms, now_ns};
use holdfast_raft_store::simulated::{LogEntry, LogId, Stamper, Vote};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Most entries that one replication read returns.
const READ_ENTRIES_MAX: u64 = 1024;

type Done = oneshot::Sender<io::Result<()>>;

enum Op {
    Append(Vec<LogEntry>, Option<IOFlushed<Simulated>>),
    Vote(Vote, Option<Done>),
    Truncate(u64, Option<Done>),
    Purge(LogId, Option<Done>),
}

#[derive(Default)]
struct Queue {
    ops: Vec<Op>,
    is_writing: bool,
    sync_began_ms: Option<u64>,
    /// A write has failed. Nothing may follow it, or the log would have a hole.
    has_failed: bool,
}

struct Inner {
    member: u64,
    /// The log as this process sees it.
    seen: Mutex<Log>,
    /// What is not durable yet.
    queue: Mutex<Queue>,
    disk: SharedDisk,
    state: SharedState,
    stamper: Arc<Stamper>,
}

/// See the module.
#[derive(Clone)]
pub struct LogStore(Arc<Inner>);

impl LogStore {
    /// The log that is on the disk.
    pub fn open(member: u64, disk: &SharedDisk, state: SharedState, stamper: Arc<Stamper>) -> Self {
        let seen = disk.lock().log.clone();
        stamper.set_last_in_log(seen.last_stamp_ms());
        Self(Arc::new(Inner {
            member,
            seen: Mutex::new(seen),
            queue: Mutex::default(),
            disk: disk.clone(),
            state,
            stamper,
        }))
    }

    /// The last entry that is known to be committed.
    pub fn committed(&self) -> Option<LogId> {
        self.0.seen.lock().committed
    }

    /// A vote is given to a candidate. It must be durable, or this member could vote twice in a term.
    pub fn has_given(&self, vote: Vote) {
        if self.0.disk.lock().log.vote < Some(vote) {
            let what =
                format!("member {} has given the vote {vote}, which is not on its disk", self.0.member);
            observe(|it| it.check("acknowledged_is_durable", Err(what)));
        }
    }

    /// The process has crashed: the first of the writes in flight may have reached the disk.
    pub fn crash(&self, dice: &mut Dice) {
        let Queue { ops, has_failed, .. } = std::mem::take(&mut *self.0.queue.lock());
        let survivors = if has_failed || self.0.disk.lock().lies { 0 } else { dice.index(ops.len() + 1) };
        for op in ops.into_iter().take(survivors) {
            self.write(&op);
        }
    }

    fn send(&self, op: Op) {
        let mut queue = self.0.queue.lock();
        queue.ops.push(op);
        if !std::mem::replace(&mut queue.is_writing, true) {
            drop(queue);
            drop(SimRuntime::spawn(self.clone().write_all()));
        }
    }

    async fn wait(&self, op: impl FnOnce(Option<Done>) -> Op) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.send(op(Some(done)));
        written.await.map_err(|_| io::Error::other("the writer has stopped"))?
    }

    /// For how long the sync in flight has taken, in milliseconds.
    pub fn syncing_ms(&self) -> Option<u64> {
        let queue = self.0.queue.lock();
        queue.sync_began_ms.map(|began_ms| boot_ms().saturating_sub(began_ms))
    }

    /// Writes what is queued, with one sync for all that has come until it begins.
    async fn write_all(self) {
        loop {
            let count = self.0.queue.lock().ops.len();
            if self.0.disk.lock().lies {
                self.finish_early(count);
            }
            let sync_time = self.0.disk.lock().sync_time();
            self.0.queue.lock().sync_began_ms = Some(boot_ms());
            SimRuntime::sleep(sync_time).await;
            self.0.queue.lock().sync_began_ms = None;
            let written: Vec<Op> = self.0.queue.lock().ops.drain(..count).collect();
            let fails = self.0.disk.lock().fails || self.0.queue.lock().has_failed;
            self.0.queue.lock().has_failed = fails;
            for op in written {
                if !fails {
                    self.write(&op);
                }
                finish(op, fails);
            }
            let mut queue = self.0.queue.lock();
            if queue.ops.is_empty() {
                queue.is_writing = false;
                return;
            }
        }
    }

    /// Says of the first operations that they are done, although they are not.
    fn finish_early(&self, count: usize) {
        let mut told = Vec::new();
        for op in self.0.queue.lock().ops.iter_mut().take(count) {
            told.push(match op {
                Op::Append(_, callback) => Op::Append(Vec::new(), callback.take()),
                Op::Vote(vote, done) => Op::Vote(*vote, done.take()),
                Op::Truncate(from, done) => Op::Truncate(*from, done.take()),
                Op::Purge(upto, done) => Op::Purge(*upto, done.take()),
            });
        }
        told.into_iter().for_each(|op| finish(op, false));
    }

    fn write(&self, op: &Op) {
        let mut disk = self.0.disk.lock();
        let log = &mut disk.log;
        match op {
            Op::Append(entries, _) => {
                for entry in entries {
                    log.append(entry.clone());
                    let (member, at, now_ns) = (self.0.member, entry.log_id, now_ns());
                    observe(|it| it.acknowledged_is_durable.synced(member, at, now_ns));
                }
            }
            Op::Vote(vote, _) => log.vote = Some(*vote),
            Op::Truncate(from, _) => log.truncate(*from),
            Op::Purge(upto, _) => log.purge(*upto),
        }
        log.committed = self.0.seen.lock().committed;
    }
}

/// Says that an operation is done, or has failed.
fn finish(op: Op, fails: bool) {
    let result = || if fails { Err(io::Error::other("the disk has failed")) } else { Ok(()) };
    match op {
        Op::Append(_, Some(callback)) => callback.io_completed(result()),
        Op::Vote(_, Some(done)) | Op::Truncate(_, Some(done)) | Op::Purge(_, Some(done)) => {
            let _ = done.send(result());
        }
        _ => {}
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(at) => *at,
        Bound::Excluded(at) => at + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(at) => at + 1,
        Bound::Excluded(at) => *at,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Simulated> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (start, end) = bounds(&range);
        Ok(self.0.seen.lock().read(start, end))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.seen.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let entries = self.0.seen.lock().read(start, end.min(start + READ_ENTRIES_MAX));
        if start < end && entries.first().is_none_or(|first| first.log_id.index != start) {
            return Err(io::Error::other(format!("the log lacks entry {start}, which replication needs")));
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Simulated> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Simulated>> {
        let seen = self.0.seen.lock();
        Ok(LogState { last_purged_log_id: seen.purged, last_log_id: seen.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.wait(|done| Op::Vote(*vote, done)).await?;
        self.0.seen.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.0.seen.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let seen = self.0.seen.lock();
        Ok(seen.committed.min(seen.last()))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Simulated>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        {
            let (mut seen, now_ns) = (self.0.seen.lock(), now_ns());
            for entry in &entries {
                if let Some(stamp) = entry.stamp() {
                    self.0.stamper.set_last_in_log(stamp.cluster_time_ms);
                }
                observe(|it| it.acknowledged_is_durable.appended(entry, now_ns));
                seen.append(entry.clone());
            }
        }
        self.send(Op::Append(entries, Some(callback)));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        {
            let mut seen = self.0.seen.lock();
            if seen.committed.is_some_and(|committed| committed.index >= from) {
                return Err(io::Error::other("a leader wants committed entries removed"));
            }
            seen.truncate(from);
        }
        self.wait(|done| Op::Truncate(from, done)).await?;
        let stamp_ms = self.0.seen.lock().last_stamp_ms();
        self.0.stamper.set_last_in_log(stamp_ms);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let continues = {
            let mut seen = self.0.seen.lock();
            let continues = seen.last().is_some_and(|last| last.index >= upto.index);
            seen.purge(upto);
            if seen.entries.is_empty() {
                self.0.stamper.set_last_in_log(0);
            }
            continues
        };
        // The state must be durable before the entries that could rebuild it are deleted.
        self.0.state.make_durable();
        if continues {
            self.send(Op::Purge(upto, None));
            return Ok(());
        }
        self.wait(|done| Op::Purge(upto, done)).await
    }
}
