//! Restores a running key's files. New backends of the key are blocked from before the old one is terminated
//! until the restore commits or, if the caller uploads the save itself, until the caller has locked the key.
//!
//! This block (the "pause") is replicated, and expires unless renewed, so a crash cannot make it permanent.

use super::checkpoints::{check_template, propose};
use super::choice::SaveChoice;
use super::jobs::StoreDrones;
use super::replace::{invalidate_working_copy, ok_if_committed, reserve};
use super::status;
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::caller::Caller;
use holdfast_api::files::FilesState;
use holdfast_api::files_record::{FilesRecord, SaveProblemKind};
use holdfast_api::files_socket::FilesJob;
use holdfast_api::{ApiErrorKind, KeyConfig, LeaseConfig, TerminationKind, TerminationReason};
use holdfast_keys::KeyHolder;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::Refusal;
use holdfast_state::files::{CheckpointAction, FileReads, RESTORE_PAUSE_MS};
use holdfast_state::log::Command;
use holdfast_types::FencingToken;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How long the backend may take to end, together with its final save.
const STOP_DEADLINE: Duration = Duration::from_secs(300);
const STOP_POLL: Duration = Duration::from_millis(50);
const RENEW_INTERVAL: Duration = Duration::from_millis(RESTORE_PAUSE_MS / 5);

enum StopStep {
    Terminate(String),
    Wait,
    Restore,
}

/// Stops the key's backend and restores the chosen save. `store` is the store's URL and epoch.
pub async fn restore_running(
    app: &App,
    caller: &Caller,
    key: &KeyConfig,
    store: (&str, u64),
    drones: &StoreDrones,
    choice: &SaveChoice,
) -> Result<(), Failure> {
    // Resolve the save first, so that a mistyped name does not stop the backend.
    choice.find(app, key, drones).await?;
    let (token, paused) = pause(app, key, store).await?;
    let restore = async {
        stop(app, caller, key, Some(token)).await?;
        // Look up the chosen save again, since the backend may have made newer saves while it stopped.
        let save = choice.find(app, key, drones).await?;
        drones.run(app, &FilesJob::Restore { key: key.clone(), token, save }).await.map(drop)
    };
    let done: Result<(), Failure> = while_paused(app, key, store, token, restore).await;
    if done.is_err() {
        end_pause(app, key, store, token).await;
    }
    ok_if_committed(app, key, token, done).await?;
    invalidate_working_copy(app, key, paused.home);
    Ok(())
}

/// Stops the key's backend and locks the key, for a caller that uploads the save. Returns the lock's token
/// and lease durations. The caller must renew the lock.
pub async fn reserve_running(
    app: &App,
    caller: &Caller,
    key: &KeyConfig,
    store: (&str, u64),
    hung_up: &CancellationToken,
) -> Result<(FencingToken, LeaseConfig), Failure> {
    let (url, epoch) = store;
    let record = app.read(Consistency::Linearizable).await?.view.files(key)?;
    if record.is_none_or(|record| record.store != url) {
        // The key has no files in this store, and thus no record in which to block new starts. Just stop it.
        stop_for_caller(app, caller, key, None, hung_up).await?;
        return reserve(app, key, url, epoch).await;
    }
    let (token, _) = pause(app, key, store).await?;
    let lock = async {
        stop_for_caller(app, caller, key, Some(token), hung_up).await?;
        reserve(app, key, url, epoch).await
    };
    let locked = while_paused(app, key, store, token, lock).await;
    end_pause(app, key, store, token).await;
    locked
}

/// Pauses the key's starts. Returns the pause's token and the key's record.
async fn pause(app: &App, key: &KeyConfig, store: (&str, u64)) -> Result<(u64, FilesRecord), Failure> {
    let record = propose(app, key, store, CheckpointAction::Pause).await?;
    let token = record.checkpoints.pause.as_ref().map(|pause| pause.token);
    Ok((token.ok_or_else(|| not_restored("the key's starts could not be paused"))?, record))
}

async fn while_paused<T>(
    app: &App,
    key: &KeyConfig,
    store: (&str, u64),
    token: u64,
    work: impl Future<Output = T>,
) -> T {
    let renewals = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            // Ignore a failure: if the block on the key's starts expires, commands that rely on it are
            // refused.
            let _ = propose(app, key, store, CheckpointAction::RenewPause(token)).await;
        }
    };
    tokio::select! {
        done = work => done,
        never = renewals => never,
    }
}

async fn end_pause(app: &App, key: &KeyConfig, store: (&str, u64), token: u64) {
    // Ignore a failure, since the pause of the key's starts expires anyway.
    let _ = propose(app, key, store, CheckpointAction::EndPause(token)).await;
}

/// Stops the key's backend. Aborts if the client disconnects, so that the key is not then locked for nobody.
async fn stop_for_caller(
    app: &App,
    caller: &Caller,
    key: &KeyConfig,
    token: Option<u64>,
    hung_up: &CancellationToken,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        () = hung_up.cancelled() => Err(not_restored("the caller has hung up")),
        stopped = stop(app, caller, key, token) => stopped,
    }
}

fn not_restored(why: &str) -> Failure {
    Failure::new(ApiErrorKind::ChangeUnsafe, format!("nothing was restored: {why}"))
}

/// Terminates the key's backend, and waits until the key is free and saved. `token` is from [`pause`].
async fn stop(app: &App, caller: &Caller, key: &KeyConfig, token: Option<u64>) -> Result<(), Failure> {
    let deadline = Instant::now() + STOP_DEADLINE;
    let mut terminated = None;
    while Instant::now() < deadline {
        let point = app.read(Consistency::Linearizable).await?;
        match next_step(&point, caller, key, token)? {
            StopStep::Restore => return Ok(()),
            StopStep::Terminate(backend_id) if terminated.as_ref() != Some(&backend_id) => {
                terminated = Some(backend_id.clone());
                let reason = TerminationReason::External;
                app.propose(Command::Terminate { backend_id, kind: TerminationKind::Soft, reason }, None)
                    .await?;
            }
            StopStep::Terminate(_) | StopStep::Wait => sleep(STOP_POLL).await,
        }
    }
    let seconds = STOP_DEADLINE.as_secs();
    Err(not_restored(&format!("the backend's end and its final save take more than {seconds} s")))
}

fn next_step(
    ReadPoint { view, now_ms, .. }: &ReadPoint,
    caller: &Caller,
    key: &KeyConfig,
    token: Option<u64>,
) -> Result<StopStep, Failure> {
    let record = view.files(key)?.unwrap_or_default();
    if record.checkpoints.paused_by(*now_ms) != token {
        return Err(not_restored("the pause of the key's starts has ended early; try again"));
    }
    match view.held_key(key, *now_ms)?.map(|held| held.holder) {
        Some(KeyHolder::Backend { id, .. }) => {
            // Recheck access, since this backend's template may not be the one that last used the files.
            let backend = view.backend(&id)?;
            check_template(view, caller, key, backend.as_ref().and_then(|backend| backend.template_name()))?;
            Ok(StopStep::Terminate(id))
        }
        // Omit the lock holder's name, which the caller may not be allowed to see.
        Some(KeyHolder::Program { .. }) => Err(Refusal::Held { holder: "a lock".to_owned() }.into()),
        None if !record.is_open => Ok(StopStep::Restore),
        None => {
            let is_slow = record.has_save_problem(SaveProblemKind::Pending);
            let info = status::info(view, key.clone(), record, *now_ms)?;
            if info.state == FilesState::Saving || (info.state == FilesState::Unsaved && is_slow) {
                return Ok(StopStep::Wait);
            }
            let problem = info.problem.unwrap_or_default();
            Err(not_restored(&format!(
                "the key's last changes are not saved ({problem}); a restore without --restart gives them up"
            )))
        }
    }
}
