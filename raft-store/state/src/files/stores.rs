//! Tracks the stores that the cluster owns, and the drones whose unsaved files it awaits after a restore.

use super::limits::{FILES_AWAITED_MAX, FILES_STORES_MAX};
use super::reads::FileReads;
use super::records::FilesStoreRecord;
use super::writes::put_store;
use crate::backends::DroneRecord;
use crate::entry::{Accepted, CommandResult, Context, full};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_LATE_HOMES;
use std::collections::BTreeSet;

/// Why a drone's data directory will not come back.
#[derive(PartialEq)]
pub(crate) enum Departure {
    DeclaredLost,
    /// A drone with another data directory registered under the same name. A cluster restored from a backup
    /// then stops waiting for the old drone's unsaved files, but only in stores that it does not own yet.
    Replaced,
}

pub(super) fn own_store(
    cx: &mut Context,
    url: &str,
    epoch: u64,
    awaited: &[String],
) -> CommandResult<Accepted> {
    let earlier = cx.view().files_store(url)?;
    if earlier.is_none() && cx.view().files_stores()?.len() >= FILES_STORES_MAX {
        return Err(full(format!("the number of stores for files ({FILES_STORES_MAX})")));
    }
    let earlier = earlier.unwrap_or_default();
    if epoch <= earlier.epoch {
        return Ok(Accepted(false));
    }
    let cluster = cx.cluster()?;
    let store = FilesStoreRecord {
        cluster_id: cluster.cluster_id.clone(),
        epoch,
        awaited: awaited.iter().take(FILES_AWAITED_MAX).cloned().collect(),
        awaited_until_ms: cx.now_ms.saturating_add(cluster.ceiling_ms()),
        ..earlier
    };
    put_store(cx, url, &store);
    Ok(Accepted(true))
}

pub(super) fn note_if_late(cx: &Context, store: &mut FilesStoreRecord) {
    if cx.format_level >= FORMAT_LEVEL_LATE_HOMES && store.is_settled(cx.now_ms) {
        store.late_index = cx.at.index;
    }
}

/// Replaces the list of drones whose unsaved files are awaited, when a cluster that was restored from a
/// backup asks again for ownership of a store that it already owns.
pub(super) fn repeat_take_over(
    cx: &mut Context,
    url: &str,
    mut store: FilesStoreRecord,
    awaited: &[String],
) -> Result<Accepted, StateError> {
    if cx.format_level < FORMAT_LEVEL_LATE_HOMES || awaited.is_empty() {
        return Ok(Accepted(false));
    }
    note_if_late(cx, &mut store);
    let named: BTreeSet<&String> = awaited.iter().take(FILES_AWAITED_MAX).collect();
    if store.awaited.iter().any(|data_id| !named.contains(data_id)) {
        store.given_up_by = Some(store.cluster_id.clone());
    }
    store.awaited = named.into_iter().cloned().collect();
    store.awaited_until_ms = cx.now_ms.saturating_add(cx.cluster()?.ceiling_ms());
    put_store(cx, url, &store);
    Ok(Accepted(true))
}

/// Stops waiting for a drone to upload the unsaved files that it had from before the store was taken over.
pub(crate) fn stop_awaiting(cx: &mut Context, drone: &DroneRecord, why: Departure) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_LATE_HOMES {
        return Ok(());
    }
    let Some(data_id) = &drone.data_id else { return Ok(()) };
    let cluster_id = cx.cluster()?.cluster_id.clone();
    for (url, mut store) in cx.view().files_stores()? {
        // If this cluster was restored from a backup and does not own the drone's store yet, give up the
        // drone's unsaved files now, so that the cluster will not wait for them.
        let is_to_be_taken =
            store.cluster_id != cluster_id && drone.scheduling().condition.files_store() == Some(&url);
        if is_to_be_taken || (why == Departure::DeclaredLost && store.awaited.contains(data_id)) {
            store.awaited.retain(|awaited| awaited != data_id);
            store.given_up_by = Some(cluster_id.clone());
            put_store(cx, &url, &store);
        }
    }
    Ok(())
}
