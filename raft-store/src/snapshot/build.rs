//! Builds a snapshot: a checkpoint of the state.

use crate::raft::types::TypeConfig;
use crate::snapshot::store::{SnapshotData, Snapshots};
use crate::state::handle::StateHandle;
use crate::system::disk_space::free_bytes;
use crate::system::raft_thread::run_blocking;
use openraft::storage::{RaftSnapshotBuilder, Snapshot};
use std::io;
use std::sync::Arc;

pub type SnapshotOf = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Space for a checkpoint's manifest, options and directories, in bytes.
const SMALL_FILES_BYTES: u64 = 1 << 20;

pub struct SnapshotBuilder {
    pub state: StateHandle,
    pub snapshots: Arc<Snapshots>,
}

impl SnapshotBuilder {
    /// Returns whether the disk has space for a snapshot, so that a build can be deferred rather than fail
    /// and stop the replica. A snapshot may use the disk's reserved space, because the log cannot be purged
    /// without one.
    pub async fn fits(&self) -> bool {
        let (state, snapshots) = (self.state.clone(), self.snapshots.clone());
        let check = tokio::task::spawn_blocking(move || {
            // If the free space is unknown, try the build anyway.
            let Ok(free) = free_bytes(snapshots.root()) else { return true };
            let needed = state.checkpoint_bytes() + SMALL_FILES_BYTES;
            let fits = needed <= free;
            if !snapshots.set_lacks_space(!fits) && !fits {
                tracing::warn!(needed, free, "no snapshot is built until the disk has space for it");
            }
            fits
        });
        check.await.unwrap_or(false)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf> {
        let (state, snapshots) = (self.state.clone(), self.snapshots.clone());
        run_blocking(move || {
            let aside = snapshots.aside("making")?;
            // Read the metadata from the checkpoint itself, so that the two are consistent.
            let meta = state.checkpoint(&aside)?;
            let snapshot = snapshots.publish(&aside, &meta)?;
            Ok(Snapshot { meta, snapshot })
        })
        .await
    }
}
