//! Backups of a running replica: the state as of one instant, as a stream of [`holdfast_backup`] bytes.
//!
//! ```text
//!   Store::backup ──▶ blocking thread: RocksDB snapshot ──rows──▶ Writer ──frames──▶ [channel] ──▶ HTTP body
//! ```
//!
//! A backup copies and flushes nothing on disk: it reads a RocksDB snapshot while entries are applied. The
//! channel bounds its memory. A stalled reader aborts the backup, whose snapshot pins old values on disk.

use crate::data_dir::lock::lock_usable_dir;
use crate::data_dir::replay::{Replayed, replay};
use crate::raft::types::{LogId, StoredMembership};
use crate::state::bulk::{Frozen, is_position};
use crate::state::handle::StateHandle;
use crate::state::memory::StateMemory;
use crate::store::Store;
use crate::system::boot_clock::wall_ms;
use bytes::Bytes;
use holdfast_backup::{Header, Writer};
use holdfast_tables::codec::PROGRAM;
use holdfast_tables::{ConsistentState, StateError, Table, View, Writes};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Most concurrent backups per replica. Each occupies a thread and pins overwritten values on disk.
pub const BACKUPS_MAX: usize = 2;
/// Most frames that are buffered for the reader of one backup.
const FRAMES_QUEUED_MAX: usize = 8;
/// A backup is aborted if its reader consumes nothing for this long.
const STALL: Duration = Duration::from_secs(20);
const BACKUP_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub struct Backup {
    pub header: Header,
    /// The backup's bytes. An error ends the stream early, and readers reject a truncated backup.
    pub chunks: mpsc::Receiver<io::Result<Bytes>>,
}

#[derive(Debug, thiserror::Error)]
pub enum BackupRefused {
    /// Too many backups are in progress. The caller may retry later or at another replica.
    #[error("{BACKUPS_MAX} backups are in progress at this controller")]
    Busy,
    #[error("the cluster is not formed yet")]
    NotFormed,
    #[error("reading the state failed: {0}")]
    State(String),
}

impl Store {
    /// Starts a backup. Call [`Store::linearizable`] first to include every acknowledged write.
    pub async fn backup(&self) -> Result<Backup, BackupRefused> {
        let permit = Arc::clone(&self.backups).try_acquire_owned().map_err(|_| BackupRefused::Busy)?;
        let state = self.replica.storage.state.clone();
        let member = self.replica.id();
        let cancel = self.replica.life.cancel.clone();
        let (begun, begins) = oneshot::channel();
        let (sender, chunks) = mpsc::channel(FRAMES_QUEUED_MAX);
        let sink =
            Sink { sender, runtime: tokio::runtime::Handle::current(), ends: Instant::now() + BACKUP_MAX };
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            write(&state, member, begun, &sink, &|| cancel.is_cancelled());
        });
        match begins.await {
            Ok(header) => Ok(Backup { header: header?, chunks }),
            Err(_) => Err(BackupRefused::State("the backup ended before it began".to_owned())),
        }
    }
}

/// Backs up a stopped replica as if its whole log were committed, without modifying the replica. The backup's
/// header gives 0 as the member id. Returns a warning if some entries could not be applied.
pub fn export_state(data_dir: &Path, to: &mut dyn io::Write) -> io::Result<Option<String>> {
    let root = data_dir.join("state");
    if !root.try_exists()? {
        return Err(io::Error::other("it is not a controller's data directory"));
    }
    let _lock = lock_usable_dir(data_dir).map_err(|error| io::Error::other(error.to_string()))?;
    StateHandle::open(&root, StateMemory::default())?.frozen(|frozen| {
        let (applied, membership) = frozen.applied().map_err(io::Error::other)?;
        let Replayed { txn, last, memberships, left_out } = replay(frozen, applied, &data_dir.join("log"));
        let mut header = header(&txn, last, &membership, 0).map_err(io::Error::other)?;
        // Add the members from replayed entries to the backup's header, but remove none. A removal may be
        // uncommitted, and a restore must check that every possible member is down.
        for later in &memberships {
            header.members.extend(later.nodes().map(|(id, node)| (*id, node.peer_addr.clone())));
            header.voters = later.voter_ids().collect();
        }
        write_rows(frozen, &txn.into_writes(), &header, &mut |bytes| to.write_all(&bytes), &|| false)?;
        to.flush().map(|()| left_out)
    })?
}

struct Sink {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: tokio::runtime::Handle,
    ends: Instant,
}

impl Sink {
    /// Sends a frame, blocking while the channel is full. An error aborts the backup.
    fn put(&self, bytes: Vec<u8>) -> io::Result<()> {
        let late = |what: &str| io::Error::new(io::ErrorKind::TimedOut, what.to_owned());
        if Instant::now() >= self.ends {
            return Err(late("the backup took too long"));
        }
        match self.runtime.block_on(self.sender.send_timeout(Ok(Bytes::from(bytes)), STALL)) {
            Ok(()) => Ok(()),
            Err(SendTimeoutError::Timeout(_)) => Err(late("the reader of the backup has stopped reading")),
            Err(SendTimeoutError::Closed(_)) => {
                Err(io::Error::new(io::ErrorKind::BrokenPipe, "the reader of the backup has disconnected"))
            }
        }
    }
}

fn failed(error: StateError) -> BackupRefused {
    BackupRefused::State(error.to_string())
}

fn header(
    state: &impl ConsistentState,
    applied: Option<LogId>,
    membership: &StoredMembership,
    member: u64,
) -> Result<Header, BackupRefused> {
    let view = View(state);
    let cluster = view.cluster().map_err(failed)?.ok_or(BackupRefused::NotFormed)?;
    let progress = view.progress().map_err(failed)?;
    let applied = applied.ok_or(BackupRefused::NotFormed)?;
    Ok(Header {
        cluster_id: cluster.cluster_id,
        member,
        index: applied.index,
        term: applied.leader_id.term,
        cluster_time_ms: progress.cluster_time_ms,
        made_at_ms: wall_ms(),
        members: membership.membership().nodes().map(|(id, node)| (*id, node.peer_addr.clone())).collect(),
        voters: membership.membership().voter_ids().collect(),
        lease: cluster.lease,
        keys_held: progress.keys_held,
        state_checksum: progress.checksum,
        program: PROGRAM.to_owned(),
        format_level: view.format_level().map_err(failed)?,
        tables: Table::ALL.iter().map(|table| (*table as u8, table.name().to_owned())).collect(),
    })
}

fn write(
    state: &StateHandle,
    member: u64,
    begun: oneshot::Sender<Result<Header, BackupRefused>>,
    sink: &Sink,
    stopping: &dyn Fn() -> bool,
) {
    let mut begun = Some(begun);
    let frozen = state.frozen(|frozen| {
        let Some(begun) = begun.take() else { return };
        let position = frozen.applied().map_err(failed);
        let header = match position.and_then(|(applied, members)| header(frozen, applied, &members, member)) {
            Ok(header) => header,
            Err(refused) => {
                let _ = begun.send(Err(refused));
                return;
            }
        };
        if begun.send(Ok(header.clone())).is_err() {
            return;
        }
        if let Err(error) =
            write_rows(frozen, &Writes::new(), &header, &mut |bytes| sink.put(bytes), stopping)
        {
            tracing::warn!(%error, "a backup was not finished");
            let _ = sink.sender.try_send(Err(error));
        }
    });
    if let (Err(error), Some(begun)) = (frozen, begun) {
        let _ = begun.send(Err(BackupRefused::State(error.to_string())));
    }
}

/// Writes the rows of the state snapshot `frozen`, overlaid with the later writes in `newer`.
fn write_rows(
    frozen: &Frozen<'_>,
    newer: &Writes,
    header: &Header,
    put: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    stopping: &dyn Fn() -> bool,
) -> io::Result<()> {
    let (mut writer, first) = Writer::new(header);
    put(first)?;
    let mut add = |table: Table, key: &[u8], value: Option<&[u8]>| -> io::Result<()> {
        if let Some(value) = value
            && !is_position(table, key)
            && let Some(frame) = writer.row(table, key, value).map_err(io::Error::other)?
        {
            if stopping() {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "this controller is stopping"));
            }
            put(frame)?;
        }
        Ok(())
    };
    for table in Table::ALL {
        let of_table = newer.range((table, Vec::new())..).take_while(|((of, _), _)| *of == table);
        let mut changes = of_table.map(|((_, key), value)| (key.as_slice(), value.as_deref())).peekable();
        for row in frozen.rows(table).map_err(io::Error::other)? {
            let (key, value) = row?;
            while let Some((inserted, value)) = changes.next_if(|change| change.0 < &key[..]) {
                add(table, inserted, value)?;
            }
            let change = changes.next_if(|change| change.0 == &key[..]);
            add(table, &key, change.map_or(Some(&value[..]), |(_, value)| value))?;
        }
        for (inserted, value) in changes {
            add(table, inserted, value)?;
        }
    }
    put(writer.finish())
}
