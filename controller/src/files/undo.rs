//! Has a drone restore the files of a key whose trial never became ready. The state says when that is due, and `apply` checks it
//! again, so a job that comes late or twice does no harm.

use super::jobs::{Crew, JOBS_DEADLINE};
use super::replace::tell_home;
use super::status::store_drones;
use crate::app::App;
use crate::error::Failure;
use futures::future::join_all;
use holdfast_api::files_socket::FilesJob;
use holdfast_core::kv::StateError;
use holdfast_core::records::DroneRecord;
use holdfast_core::view::DueUndo;
use holdfast_raft_store::ReadPoint;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

/// Time between two polls of the state.
const POLL: Duration = Duration::from_millis(200);
/// Pause after a restore that has failed.
const RETRY: Duration = Duration::from_secs(2);

type Drones = Vec<(i32, DroneRecord)>;

/// Runs on every controller, because only the one with a drone's session can give that drone a job.
pub async fn undo_trials(app: App) {
    loop {
        let local = app.store.local();
        let due = tokio::task::spawn_blocking(move || read_due(&local)).await;
        match due.unwrap_or_else(|error| Err(StateError::Read(error.to_string()))) {
            Ok((undos, drones)) => _ = join_all(undos.iter().map(|undo| attempt(&app, undo, &drones))).await,
            Err(error) => {
                tracing::warn!(%error, "the files of failed trials cannot be restored");
                sleep(RETRY).await;
            }
        }
        sleep(POLL).await;
    }
}

fn read_due(ReadPoint { view, now_ms, .. }: &ReadPoint) -> Result<(Vec<DueUndo>, Drones), StateError> {
    let undos = view.due_undos(*now_ms)?;
    let drones = if undos.is_empty() { Vec::new() } else { store_drones(view, *now_ms)? };
    Ok((undos, drones))
}

/// The controllers that have drones of the store take turns, so that one whose drones all fail does not keep the key waiting.
fn whose_turn(controllers: &BTreeSet<u64>, waited_ms: u64) -> Option<u64> {
    let turn = u128::from(waited_ms) / JOBS_DEADLINE.as_millis();
    controllers.iter().nth(turn.checked_rem(controllers.len() as u128)? as usize).copied()
}

async fn attempt(app: &App, undo: &DueUndo, drones: &Drones) {
    let offering = drones.iter().filter(|(_, it)| it.standing().condition.files_store() == Some(&undo.store));
    let controllers = offering.map(|(_, drone)| drone.session.controller).collect();
    if whose_turn(&controllers, app.store.local().now_ms.saturating_sub(undo.ended_at_ms))
        != Some(app.store.id())
    {
        return;
    }
    let DueUndo { key, save, .. } = undo;
    match restore(app, undo, drones).await {
        Ok(()) => {
            tracing::info!(namespace = key.namespace, key = key.name, %save, "a failed trial is undone")
        }
        Err(Failure { message, .. }) => {
            tracing::warn!(namespace = key.namespace, key = key.name, %save, error = message, "a failed trial is not undone yet");
            sleep(RETRY).await;
        }
    }
}

async fn restore(app: &App, undo: &DueUndo, drones: &Drones) -> Result<(), Failure> {
    let home = app.store.local().view.files(&undo.key)?.and_then(|record| record.home);
    let job = FilesJob::Restore { key: undo.key.clone(), token: undo.token, save: Some(undo.save) };
    Crew::of(app, &undo.store, drones.clone())?.run(app, &job).await?;
    tell_home(app, &undo.key, home);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_controller_with_a_drone_gets_its_turn() {
        let turns = [0, 14_999, 15_000, 30_000].map(|waited_ms| whose_turn(&[2, 5].into(), waited_ms));
        assert_eq!(turns, [2, 2, 5, 2].map(Some));
        assert_eq!(whose_turn(&BTreeSet::new(), 0), None);
    }
}
