use crate::raft::types::SnapshotMeta;
use crate::snapshot::store::{SnapshotDir, Snapshots};
use crate::state::handle::StateHandle;
use crate::system::files::copy_or_link_dir;
use std::io;
use std::sync::Arc;

/// Replaces the state with the snapshot `arrived`, which also becomes this replica's current snapshot.
pub fn install(
    state: &StateHandle,
    snapshots: &Snapshots,
    arrived: &SnapshotDir,
    meta: &SnapshotMeta,
) -> io::Result<()> {
    let own = adopt(snapshots, arrived, meta)?;
    state.replace(&own.path)
}

fn adopt(snapshots: &Snapshots, arrived: &SnapshotDir, meta: &SnapshotMeta) -> io::Result<Arc<SnapshotDir>> {
    // `arrived` may already be the current snapshot, and then needs no copying: at startup, openraft installs
    // the replica's own snapshot if the state is older.
    if let Some((held, dir)) = snapshots.current()
        && dir.path == arrived.path
    {
        return if held == *meta {
            Ok(dir)
        } else {
            Err(io::Error::other("the snapshot is not what it was"))
        };
    }
    if arrived.path.parent() == Some(snapshots.root()) {
        return snapshots.publish(&arrived.path, meta);
    }
    let aside = snapshots.aside("adopted")?;
    copy_or_link_dir(&arrived.path, &aside)?;
    snapshots.publish(&aside, meta)
}
