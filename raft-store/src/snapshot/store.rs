//! Snapshots on disk: checkpoints of the state, each in its own directory, made visible by a rename.
//!
//! ```text
//! snapshots/making-3/           being built here
//! snapshots/incoming-4/         arriving from member 4 (see `partial`; kept over a restart)
//! snapshots/arrived-5/          complete, about to be installed
//! snapshots/adopted-6/          being copied from a directory elsewhere
//! snapshots/snap-0000000000000042/   complete; the number is the last log index it holds
//! ```

use crate::raft::types::SnapshotMeta;
use crate::rocksdb::wal_check::damaged_manifest;
use crate::snapshot::partial::is_incoming;
use crate::snapshot::transfers::Transfers;
use crate::state::read_only::read_meta;
use crate::system::files::{damage, remove_dir_if_there, remove_entry, sync_dir};
use crate::system::raft_thread::offload_disk_work;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A complete snapshot's directory. Once replaced, it is deleted when the last reference is dropped.
#[derive(Debug)]
pub struct SnapshotDir {
    pub path: PathBuf,
    replaced: AtomicBool,
}

impl SnapshotDir {
    /// Wraps a directory that is deleted on drop, unless it has been renamed by then.
    pub fn temporary(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, replaced: AtomicBool::new(true) })
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if !self.replaced.load(Ordering::Acquire) {
            return;
        }
        let path = std::mem::take(&mut self.path);
        offload_disk_work(move || {
            if let Err(error) = remove_dir_if_there(&path) {
                tracing::warn!(%error, path = %path.display(), "an old snapshot can't be removed");
            }
        });
    }
}

pub type SnapshotData = Arc<SnapshotDir>;

#[derive(Default)]
pub struct Snapshots {
    root: PathBuf,
    next: AtomicU64,
    current: Mutex<Option<(SnapshotMeta, Arc<SnapshotDir>)>>,
    /// Serializes publishing, which waits for the disk, so that `current` is never locked that long.
    publishing: Mutex<()>,
    pub transfers: Transfers,
    /// True if the state has diverged, so that no snapshot may be built from it.
    closed: AtomicBool,
    paused: AtomicBool,
    lacks_space: AtomicBool,
}

/// Whether [`tidy`] keeps a partly received snapshot.
#[derive(PartialEq)]
pub enum PartialDownload {
    Keep,
    Delete,
}

/// Deletes the leftovers below `root`. Keeps the newest complete snapshot, and returns its path.
pub fn tidy(root: &Path, partial: PartialDownload) -> io::Result<Option<PathBuf>> {
    // Sync the directory first, since an earlier process may have died after a rename that it had not synced.
    sync_dir(root)?;
    let mut complete = Vec::new();
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with("snap-") {
            complete.push(entry.path());
        } else if !(partial == PartialDownload::Keep && is_incoming(&name.to_string_lossy())) {
            remove_entry(&entry)?;
        }
    }
    complete.sort();
    let newest = complete.pop();
    for old in complete {
        remove_dir_if_there(&old)?;
    }
    Ok(newest)
}

/// Lists the files from which RocksDB can silently lose records: write-ahead logs and manifests.
fn record_files(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| name.ends_with(".log") || name.starts_with("MANIFEST-"));
    if !names.iter().any(|name| name.ends_with(".log")) {
        names.push("a missing *.log".to_owned());
    }
    names.sort();
    Ok(names)
}

impl Snapshots {
    /// Opens `root`, keeping only the newest complete snapshot and any partial download.
    pub fn open(root: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(root)?;
        let current = match tidy(root, PartialDownload::Keep)? {
            Some(path) => {
                let meta = read_meta(&path).map_err(|error| damaged_manifest(&path).unwrap_or(error))?;
                let index = meta.last_log_id.map_or(0, |id| id.index);
                if path.file_name() != Some(format!("snap-{index:016}").as_ref()) {
                    let what = format!(
                        "it holds the state as of index {index}, not of the one it is named by: records are lost from {}",
                        record_files(&path)?.join(" or ")
                    );
                    return Err(damage(&path, what));
                }
                Some((meta, Arc::new(SnapshotDir { path, replaced: AtomicBool::new(false) })))
            }
            None => None,
        };
        let current = Mutex::new(current);
        Ok(Self { root: root.to_owned(), next: AtomicU64::new(1), current, ..Self::default() })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Pauses or resumes building snapshots. Pausing preserves the last good snapshot and the log after it.
    pub fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Release);
    }

    /// Records whether a build was deferred for lack of space, to log that once. Returns the previous value.
    pub fn set_lacks_space(&self, lacks_space: bool) -> bool {
        self.lacks_space.swap(lacks_space, Ordering::Relaxed)
    }

    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Acquire)
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Returns an unused path, beginning with `what`, under which to build a snapshot.
    pub fn aside(&self, what: &str) -> io::Result<PathBuf> {
        let path = self.root.join(format!("{what}-{}", self.next.fetch_add(1, Ordering::Relaxed)));
        remove_dir_if_there(&path)?;
        Ok(path)
    }

    /// Makes a complete, synced directory the current snapshot, unless a newer one exists.
    pub fn publish(&self, aside: &Path, meta: &SnapshotMeta) -> io::Result<Arc<SnapshotDir>> {
        let _alone = self.publishing.lock();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        if let Some((held, dir)) = self.current()
            && held.last_log_id >= meta.last_log_id
        {
            assert!(dir.path != aside, "a published snapshot is not published again");
            remove_dir_if_there(aside)?;
            return Ok(dir);
        }
        let path = self.root.join(format!("snap-{index:016}"));
        remove_dir_if_there(&path)?;
        std::fs::rename(aside, &path)?;
        sync_dir(&self.root)?;
        let dir = Arc::new(SnapshotDir { path, replaced: AtomicBool::new(false) });
        let now = Some((meta.clone(), dir.clone()));
        let old = std::mem::replace(&mut *self.current.lock(), now);
        if let Some((_, old)) = old {
            old.replaced.store(true, Ordering::Release);
        }
        Ok(dir)
    }

    pub fn index(&self) -> u64 {
        self.current().and_then(|(meta, _)| meta.last_log_id).map_or(0, |at| at.index)
    }

    pub fn current(&self) -> Option<(SnapshotMeta, Arc<SnapshotDir>)> {
        self.current.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::WireLogId;
    use crate::state::handle::StateHandle;
    use crate::state::memory::StateMemory;
    use holdfast_tables::Writes;
    use std::fs;

    /// A checkpoint has records in its write-ahead log if an entry was applied while it was made, as a closed database has.
    #[test]
    fn a_damaged_or_missing_write_ahead_log_of_a_snapshot_is_named() {
        let (dir, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
        state.commit(Writes::new(), WireLogId { term: 1, index: 7 }.into(), None).unwrap();
        state.make_durable().unwrap();
        drop(state);
        let snapshot = root.path().join("snap-0000000000000007");
        fs::rename(dir.path().join("db-1"), &snapshot).unwrap();
        assert_eq!(Snapshots::open(root.path()).unwrap().index(), 7);
        let refusal = || Snapshots::open(root.path()).err().unwrap().to_string();
        let wal = record_files(&snapshot).unwrap().into_iter().rfind(|name| name.ends_with(".log")).unwrap();
        let mut content = fs::read(snapshot.join(&wal)).unwrap();
        *content.last_mut().unwrap() ^= 1;
        fs::write(snapshot.join(&wal), content).unwrap();
        assert!(refusal().contains(&wal), "{}", refusal());
        fs::remove_file(snapshot.join(&wal)).unwrap();
        assert!(refusal().contains("a missing *.log"), "{}", refusal());
    }
}
