//! Rolls back a key's files after a new template version never became ready, by a restore job on a drone.
//! `apply` rechecks that the rollback is due, so a late or duplicate job is harmless.

use super::jobs::StoreDrones;
use super::replace::invalidate_working_copy;
use super::status::store_drones;
use crate::app::App;
use crate::blocking::read_state;
use crate::error::Failure;
use futures::future::join_all;
use holdfast_api::files_socket::FilesJob;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::DroneRows;
use holdfast_state::files::{DueUndo, FileReads, UndoReads};
use holdfast_tables::StateError;
use std::time::Duration;
use tokio::time::sleep;

const POLL: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);

/// While this controller leads, rolls back the files of keys whose new template version never became ready.
pub async fn undo_trials(app: App) {
    let mut next_row = Vec::new();
    while app.until_leader().await {
        let local = app.store.local();
        let start = std::mem::take(&mut next_row);
        match read_state(move || read_due(&local, &start)).await {
            Ok((undos, drones, next)) => {
                next_row = next;
                join_all(undos.iter().map(|undo| attempt(&app, undo, &drones))).await;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to read the due rollbacks of keys' files");
                sleep(RETRY).await;
            }
        }
        sleep(POLL).await;
    }
}

/// Returns a page of due rollbacks, the drones that have a store for files, and the next page's cursor.
fn read_due(
    ReadPoint { view, now_ms, .. }: &ReadPoint,
    start: &[u8],
) -> Result<(Vec<DueUndo>, DroneRows, Vec<u8>), StateError> {
    let (undos, next) = view.due_undos(start, *now_ms)?;
    let drones = if undos.is_empty() { Vec::new() } else { store_drones(view, *now_ms)? };
    Ok((undos, drones, next))
}

async fn attempt(app: &App, undo: &DueUndo, drones: &DroneRows) {
    let DueUndo { key, save, store, .. } = undo;
    // Return without the retry delay if no drone uses the key's store yet. A later poll tries again.
    if !drones.iter().any(|(_, drone)| drone.scheduling().condition.files_store() == Some(store)) {
        return;
    }
    match restore(app, undo, drones).await {
        Ok(()) => {
            tracing::info!(namespace = key.namespace, key = key.name, %save, "rolled back the files of a failed start")
        }
        Err(Failure { message, .. }) => {
            tracing::warn!(namespace = key.namespace, key = key.name, %save, error = message, "failed to roll back a failed start's files");
            sleep(RETRY).await;
        }
    }
}

async fn restore(app: &App, undo: &DueUndo, drones: &DroneRows) -> Result<(), Failure> {
    let home = app.store.local().view.files(&undo.key)?.and_then(|record| record.home);
    let job = FilesJob::Restore { key: undo.key.clone(), token: undo.token, save: Some(undo.save) };
    StoreDrones::of(app, &undo.store, drones.clone())?.reading(app, &undo.key)?.run(app, &job).await?;
    invalidate_working_copy(app, &undo.key, home);
    Ok(())
}
