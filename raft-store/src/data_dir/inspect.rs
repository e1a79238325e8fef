//! Opens and checks a replica's databases: for its start, or without running it, for tests and diagnosis.

use crate::api::{OpenError, storage};
use crate::data_dir::lock::lock_dir;
use crate::log::store::LogStore;
use crate::raft::stamper::Stamper;
use crate::snapshot::store::Snapshots;
use crate::state::handle::StateHandle;
use crate::state::memory::StateMemory;
use crate::state::read_only::scrub_dir;
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::decode;
use holdfast_tables::{Table, View, Writes};
use holdfast_types::KeyConfig;
use openraft::entry::EntryPayload;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub struct Inspected {
    log: LogStore,
    state: StateHandle,
    snapshots: Arc<Snapshots>,
    _lock: File,
}

/// The last positions of a replica's vote, log and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ends {
    pub vote_term: u64,
    pub last: Option<(u64, u64)>,
    pub purged: u64,
    pub applied: u64,
}

/// Opens the databases of a member. Fails with the same error as a start would.
pub fn open(dir: &Path) -> Result<Inspected, OpenError> {
    let lock = lock_dir(dir)?;
    let (log, state, snapshots) = open_databases(dir, StateMemory::default(), Arc::default())?;
    check_ends(&log, &state, &snapshots).map_err(storage("comparing log and state", dir))?;
    Ok(Inspected { log, state, snapshots, _lock: lock })
}

/// Opens the log, the state and the snapshots in `dir`, which the caller must have locked.
pub fn open_databases(
    dir: &Path,
    memory: StateMemory,
    stamper: Arc<Stamper>,
) -> Result<(LogStore, StateHandle, Arc<Snapshots>), OpenError> {
    let state_dir = dir.join("state");
    let state = StateHandle::open(&state_dir, memory).map_err(storage("opening the state", &state_dir))?;
    let snapshot_dir = dir.join("snapshots");
    let snapshots =
        Snapshots::open(&snapshot_dir).map_err(storage("opening the snapshots", &snapshot_dir))?;
    let log_dir = dir.join("log");
    let durable_state = state.clone();
    let log = LogStore::open(&log_dir, stamper, Box::new(move || durable_state.make_durable()))
        .map_err(storage("opening the log", &log_dir))?;
    Ok((log, state, Arc::new(snapshots)))
}

/// Checks that the log and the state are consistent. They are synced separately, so a faulty disk can make
/// either lose data that the other needs. An ordinary crash never does.
pub fn check_ends(log: &LogStore, state: &StateHandle, snapshots: &Snapshots) -> io::Result<()> {
    let (vote, _, purged) = log.ends();
    let (applied, _) = state.applied().map_err(io::Error::other)?;
    let snapshot = snapshots.current().and_then(|(meta, _)| meta.last_log_id);
    let purged = purged.map_or(0, |id| id.index);
    let held = applied.max(snapshot).map_or(0, |id| id.index);
    if held < purged {
        return Err(io::Error::other(format!(
            "the state ends at index {held}, but the log begins after {purged}: state and snapshots have lost durable \
             data; give this member an empty data directory"
        )));
    }
    if let (Some(vote), Some(applied)) = (vote, applied)
        && vote.leader_id.term < applied.leader_id.term
    {
        return Err(io::Error::other(format!(
            "the state holds an entry of term {}, but the log has voted in term {} at most: the log has lost durable data; \
             give this member an empty data directory",
            applied.leader_id.term, vote.leader_id.term
        )));
    }
    Ok(())
}

impl Inspected {
    pub fn ends(&self) -> io::Result<Ends> {
        let (vote, last, purged) = self.log.ends();
        let (applied, _) = self.state.applied().map_err(io::Error::other)?;
        Ok(Ends {
            vote_term: vote.map_or(0, |vote| vote.leader_id.term),
            last: last.map(|id| (id.leader_id.term, id.index)),
            purged: purged.map_or(0, |id| id.index),
            applied: applied.map_or(0, |id| id.index),
        })
    }

    /// Returns the term and key of the log entry at `index`, if it is an acquisition.
    pub fn acquisition(&self, index: u64) -> io::Result<Option<(u64, KeyConfig)>> {
        let Some(entry) = self.log.entry(index)? else { return Ok(None) };
        let EntryPayload::Normal(proposed) = &entry.payload else { return Ok(None) };
        let proposal: Proposal = decode(&proposed.bytes).map_err(io::Error::other)?;
        let Command::Acquire(acquire) = proposal.command else { return Ok(None) };
        Ok(Some((entry.log_id.leader_id.term, acquire.key)))
    }

    /// Reads the log, the state and the snapshot in full, to verify every checksum on disk.
    pub fn scrub(&self) -> io::Result<()> {
        self.state.scrub(|| true)?;
        self.log.scrub(|| true)?;
        match self.snapshots.current() {
            Some((_, held)) => scrub_dir(&held.path, || true),
            None => Ok(()),
        }
    }

    /// Overwrites a row of the applied state, to simulate corruption.
    pub fn overwrite(&self, table: Table, key: &[u8], value: Vec<u8>) -> io::Result<()> {
        let (applied, _) = self.state.applied().map_err(io::Error::other)?;
        let applied = applied.ok_or_else(|| io::Error::other("nothing was applied yet"))?;
        self.state.commit(Writes::from([((table, key.to_vec()), Some(value))]), applied, None)?;
        self.state.make_durable()
    }

    pub fn view(&self) -> View<StateHandle> {
        View(self.state.clone())
    }
}
