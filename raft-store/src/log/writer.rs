//! The log's writer thread, which commits queued operations in batches with one sync each.

use super::tables::{CF_LOG, CF_META, KEY_COMMITTED, KEY_PURGED, KEY_VOTE, index_key, table};
use super::tail::Tail;
use crate::identity::naming::{Disk, Naming};
use crate::raft::encoding::{WireLogId, WireVote};
use crate::raft::stamper::Stamper;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::rocksdb::database::Database;
use crate::rocksdb::options::synced;
use crate::system::files::io_error;
use crate::system::io_timing::IoTimer;
use holdfast_tables::codec::encode;
use openraft::storage::IOFlushed;
use parking_lot::{Mutex, MutexGuard};
use rocksdb::WriteBatch;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;

const BATCH_OPS_MAX: usize = 4096;
/// Most bytes in one batch (a single larger operation still goes alone).
const BATCH_BYTES_MAX: usize = 8 << 20;

/// A callback that flushes the state before a purge, so that the state never needs a purged entry.
pub type BeforePurge = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

pub enum Op {
    Append {
        rows: Vec<(u64, Vec<u8>)>,
        last: u64,
        bytes: usize,
        callback: IOFlushed<TypeConfig>,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    Truncate {
        from: u64,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Advances the purge point. [`super::tables::delete_purged_files`] deletes the rows later.
    Purge {
        upto: LogId,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// A step of a purge failed: the replica must stop.
    Failed {
        why: String,
    },
    Stop,
}

impl Op {
    fn bytes(&self) -> usize {
        match self {
            Op::Append { bytes, .. } => *bytes,
            _ => 0,
        }
    }
}

pub struct LogInner {
    pub db: Database,
    /// The bytes of entries appended since the log was opened.
    pub appended_bytes: AtomicU64,
    pub tail: Mutex<Tail>,
    pub disk: Disk,
    pub naming: Mutex<Option<Naming>>,
    pub queue: mpsc::Sender<Op>,
    pub stamper: Arc<Stamper>,
    pub writer: Mutex<Option<std::thread::JoinHandle<()>>>,
    pub before_purge: BeforePurge,
    pub purger: Mutex<Option<std::thread::JoinHandle<()>>>,
    pub timer: IoTimer,
    /// Held shared by disk reads, and exclusively by a truncation. openraft truncates without waiting for a
    /// deposed leader's replication reads, which would otherwise find their entries gone.
    pub truncation: Arc<tokio::sync::RwLock<()>>,
}

impl LogInner {
    pub fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock()
    }
}

impl Drop for LogInner {
    /// Waits for the writer, so that the database is closed before the directory is opened again.
    fn drop(&mut self) {
        let _ = self.queue.send(Op::Stop);
        let writer = self.writer.lock().take();
        if let Some(writer) = writer
            && writer.thread().id() != std::thread::current().id()
        {
            let _ = writer.join();
        }
    }
}

/// Writes `first` and the other queued operations as one batch. Returns false if the writer should stop.
pub fn write_batch(
    shared: &LogInner,
    ops: &mpsc::Receiver<Op>,
    first: Op,
    failed: &mut Option<String>,
) -> bool {
    let mut bytes = first.bytes();
    let mut batch_ops = vec![first];
    while batch_ops.len() < BATCH_OPS_MAX && bytes < BATCH_BYTES_MAX {
        let Ok(op) = ops.try_recv() else { break };
        bytes += op.bytes();
        batch_ops.push(op);
    }
    let result = match failed {
        // A failed write leaves the disk in an unknown state, so all later writes fail and the replica stops.
        Some(error) => Err(io_error(&*error)),
        None => commit(shared, &batch_ops),
    };
    if let Err(error) = &result {
        tracing::error!(%error, "writing the log failed");
        *failed = Some(error.to_string());
    }
    let outcome = || result.as_ref().copied().map_err(io_error);
    let mut go_on = true;
    for op in batch_ops {
        match op {
            Op::Append { last, callback, .. } => {
                if result.is_ok() {
                    let mut tail = shared.tail();
                    // Advance `flushed` at most to the log's end, which a queued truncation may have moved.
                    tail.flushed = tail.flushed.max(last.min(tail.next_index().saturating_sub(1)));
                    tail.evict();
                }
                callback.io_completed(outcome());
            }
            Op::Vote { done, .. } | Op::Truncate { done, .. } | Op::Purge { done, .. } => {
                let _ = done.send(outcome());
            }
            Op::Failed { .. } => {}
            Op::Stop => go_on = false,
        }
    }
    go_on
}

fn commit(shared: &LogInner, ops: &[Op]) -> io::Result<()> {
    let db = &shared.db;
    let log = table(db, CF_LOG)?;
    let meta = table(db, CF_META)?;
    let mut batch = WriteBatch::default();
    let mut sync = false;
    for op in ops {
        match op {
            Op::Append { rows, .. } => {
                sync = true;
                for (index, bytes) in rows {
                    batch.put_cf(log, index_key(*index), bytes);
                }
            }
            Op::Vote { vote, .. } => {
                sync = true;
                batch.put_cf(meta, KEY_VOTE, encode(&WireVote::from(*vote)));
            }
            Op::Truncate { from, .. } => {
                sync = true;
                batch.delete_range_cf(log, index_key(*from), index_key(u64::MAX));
            }
            Op::Purge { upto, .. } => {
                sync = true;
                batch.put_cf(meta, KEY_PURGED, encode(&WireLogId::from(*upto)));
            }
            Op::Failed { why } => return Err(io_error(why)),
            Op::Stop => {}
        }
    }
    // Skip a batch that has nothing to sync, rather than write it unsynced. A later write could reach the
    // disk first, and the resulting hole in the WAL would look like corruption.
    if !sync {
        return Ok(());
    }
    // Store the commit index with this batch, as a hint for the next startup. It may be past the entries on
    // disk, but never covers one that awaits truncation, since callers wait until a truncation is written.
    if let Some(committed) = shared.tail().committed {
        batch.put_cf(meta, KEY_COMMITTED, encode(&WireLogId::from(committed)));
    }
    let _under_way = shared.timer.begin();
    db.write_opt(batch, &synced()).map_err(io_error)
}
