//! Opens the databases of a replica without running it, with the same checks as at a start. For tests that rebuild
//! disks and for finding out what a disk holds.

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

/// What a data directory holds.
pub struct Inspected {
    log: LogStore,
    state: StateHandle,
    snapshots: Snapshots,
    _lock: File,
}

/// How far everything goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ends {
    /// Term that was voted in last.
    pub vote_term: u64,
    /// Term and index of the last entry.
    pub last: Option<(u64, u64)>,
    /// Index up to which the log is purged.
    pub purged: u64,
    /// Index of the last applied entry.
    pub applied: u64,
}

/// Opens the databases of a member. Returns the error with which a start would fail.
pub fn open(dir: &Path) -> Result<Inspected, OpenError> {
    let lock = lock_dir(dir)?;
    let (state_dir, snapshot_dir, log_dir) = (dir.join("state"), dir.join("snapshots"), dir.join("log"));
    let state = StateHandle::open(&state_dir, StateMemory::default())
        .map_err(storage("opening the state", &state_dir))?;
    let snapshots =
        Snapshots::open(&snapshot_dir).map_err(storage("opening the snapshots", &snapshot_dir))?;
    let log = LogStore::open(&log_dir, Arc::new(Stamper::default()), Box::new(|| Ok(())))
        .map_err(storage("opening the log", &log_dir))?;
    check_ends(&log, &state, &snapshots).map_err(storage("comparing log and state", dir))?;
    Ok(Inspected { log, state, snapshots, _lock: lock })
}

/// Checks that log and state belong together. Each is synced separately, so a faulty disk can lose what the other
/// needs. After an ordinary crash they always match.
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
    /// See [`Ends`].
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

    /// The acquisition in the log at `index`: its term and its key.
    pub fn acquisition(&self, index: u64) -> io::Result<Option<(u64, KeyConfig)>> {
        let Some(entry) = self.log.entry(index)? else { return Ok(None) };
        let EntryPayload::Normal(proposed) = &entry.payload else { return Ok(None) };
        let proposal: Proposal = decode(&proposed.bytes).map_err(io::Error::other)?;
        let Command::Acquire(acquire) = proposal.command else { return Ok(None) };
        Ok(Some((entry.log_id.leader_id.term, acquire.key)))
    }

    /// Reads everything that log and state have on disk, so that every checksum is checked.
    pub fn scrub(&self) -> io::Result<()> {
        self.state.scrub(|| true)?;
        self.log.scrub(|| true)?;
        match self.snapshots.current() {
            Some((_, held)) => scrub_dir(&held.path, || true),
            None => Ok(()),
        }
    }

    /// Overwrites a row of the applied state, as a fault of memory, disk or program could.
    pub fn overwrite(&self, table: Table, key: &[u8], value: Vec<u8>) -> io::Result<()> {
        let (applied, _) = self.state.applied().map_err(io::Error::other)?;
        let applied = applied.ok_or_else(|| io::Error::other("nothing was applied yet"))?;
        self.state.commit(Writes::from([((table, key.to_vec()), Some(value))]), applied, None)?;
        self.state.make_durable()
    }

    /// The applied state.
    pub fn view(&self) -> View<StateHandle> {
        View(self.state.clone())
    }
}
