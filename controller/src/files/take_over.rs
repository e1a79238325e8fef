//! Makes this cluster the owner of the built-in store for files, as after a restore. It needs no drone.

use super::confirmed;
use super::jobs::JOBS_DEADLINE;
use super::status::{awaited_drones, store_drones};
use crate::app::{App, Consistency, TakeOverTask};
use crate::drones::relayed_jobs::RelayedJob;
use crate::error::Failure;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_api::ApiErrorKind;
use holdfast_api::backend::message;
use holdfast_api::files_copies::TakeOverPlan;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::files_socket::{FilesFailure, FilesJob, RESCUE_IN_PROGRESS};
use holdfast_copies::TakeOverError;
use holdfast_files::Owner;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::DroneRecord;
use holdfast_state::entry::Accepted;
use holdfast_state::files::{FileReads, FilesAction, FilesCommand};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a request waits for the background task that takes ownership of the store, or prepares to.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// How long to wait for one drone to upload the files that the built-in store lacks, in case its disk hangs.
const RESCUE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Makes this cluster the owner of the built-in store, in a background task that concurrent callers share.
/// Fails with `ChangeInProgress` if the task does not finish in time.
pub async fn take_over(app: &App, accepts_loss: bool) -> Result<(), Failure> {
    begin_or_join(app, &app.take_over, |progress| run(app.clone(), accepts_loss, progress).boxed()).await
}

/// Gathers each key's newest save, and reports what would be lost if this cluster took ownership of the
/// built-in store. On a timeout, fails with `ChangeInProgress` while the work continues.
pub async fn prepare(app: &App) -> Result<TakeOverPlan, Failure> {
    begin_or_join(app, &app.take_over_plan, |progress| plan(app.clone(), progress).boxed()).await
}

async fn begin_or_join<T: Clone + Send + Sync + 'static>(
    app: &App,
    slot: &Mutex<Option<TakeOverTask<T>>>,
    work: impl FnOnce(Arc<Mutex<String>>) -> BoxFuture<'static, Result<T, Failure>>,
) -> Result<T, Failure> {
    let begin = || {
        let progress = Arc::new(Mutex::new("asking the controllers".to_owned()));
        let task = app.tasks.spawn(app.stopping.clone().run_until_cancelled_owned(work(progress.clone())));
        let handle = task.abort_handle();
        let result = task.map(|result| result.ok().flatten().unwrap_or_else(|| Err(Failure::stopping())));
        TakeOverTask { handle, progress, result: result.boxed().shared() }
    };
    // Discard a finished task, so that a new one runs: machines that were down may have come back since.
    slot.lock().take_if(|task| task.handle.is_finished());
    let task = slot.lock().get_or_insert_with(begin).clone();
    timeout(REQUEST_DEADLINE, task.result).await.unwrap_or_else(|_| {
        let message = format!("the take-over is in progress: {}", task.progress.lock());
        Err(Failure::new(ApiErrorKind::ChangeInProgress, message))
    })
}

async fn plan(app: App, progress: Arc<Mutex<String>>) -> Result<TakeOverPlan, Failure> {
    let ReadPoint { view, now_ms, .. } = app.read(Consistency::Linearizable).await?;
    if view.owned_files_store(CLUSTER_STORE)?.is_some() {
        return Ok(TakeOverPlan::default());
    }
    let drones = tokio::task::spawn_blocking(move || store_drones(&view, now_ms)).await;
    let mut drones = drones.map_err(Failure::internal)??;
    drones.retain(|(_, drone)| drone.scheduling().condition.files_store() == Some(CLUSTER_STORE));
    let unavailable = |error: TakeOverError| Failure::files_unavailable(error.to_string());
    let plan = app.copies.plan_take_over(progress.clone()).await.map_err(unavailable)?;
    if drones.is_empty() || (!plan.too_few_copies && plan.rollback_count == 0) {
        return Ok(plan);
    }
    let mut problems = Vec::new();
    // Upload from one drone at a time: two drones with copies of one save could pick the same new save id.
    for (_, drone) in &drones {
        *progress.lock() = format!("drone {} uploads what the store lacks", drone.name);
        problems.extend(rescue(&app, drone).await.err().map(|why| format!("drone {}: {why}", drone.name)));
    }
    let mut plan = app.copies.plan_take_over(progress).await.map_err(unavailable)?;
    plan.problems.extend(problems);
    Ok(plan)
}

async fn rescue(app: &App, drone: &DroneRecord) -> Result<(), String> {
    let job = RelayedJob::new(drone, FilesJob::Rescue {}, JOBS_DEADLINE);
    let until = Instant::now() + RESCUE_TIMEOUT;
    loop {
        match job.run(&app.store, &app.sessions).await.ok_or("it is not connected")? {
            Err(FilesFailure::Failed(why)) if why == RESCUE_IN_PROGRESS && Instant::now() < until => {}
            result => return result.map(drop).map_err(|failure| message(&failure.to_string())),
        }
    }
}

async fn run(app: App, accepts_loss: bool, progress: Arc<Mutex<String>>) -> Result<(), Failure> {
    let claimed = app.copies.take_over(accepts_loss, progress).await;
    let view = app.read(Consistency::Linearizable).await?.view;
    let epoch = match claimed {
        Ok(epoch) => epoch,
        // Another controller concurrently made this cluster the store's owner, and finished first.
        Err(_) if view.owned_files_store(CLUSTER_STORE)?.is_some() => return Ok(()),
        Err(TakeOverError::WouldLose(why)) => return Err(Failure::new(ApiErrorKind::ChangeUnsafe, why)),
        Err(TakeOverError::Failed(error)) => return Err(Failure::files_unavailable(error.to_string())),
    };
    own(&app, epoch).await
}

/// Records the ownership epoch that the built-in store holds for this cluster, if it is later than the
/// `recorded` one in the replicated state. An interrupted `holdfast files move` can leave them different.
pub async fn follow_claim(app: &App, recorded: u64) -> Result<(), Failure> {
    match app.copies.owner().await? {
        Owner::Cluster { id, epoch } if epoch > recorded && id == app.cluster().await?.cluster_id => {
            own(app, epoch).await
        }
        _ => Ok(()),
    }
}

async fn own(app: &App, epoch: u64) -> Result<(), Failure> {
    let view = app.store.local().view;
    let awaited = tokio::task::spawn_blocking(move || awaited_drones(&view, CLUSTER_STORE)).await;
    let awaited = awaited.map_err(Failure::internal)??;
    let action = FilesAction::Own { awaited: awaited.into_iter().collect() };
    let command = FilesCommand { store: CLUSTER_STORE.to_owned(), epoch, action };
    let Accepted(_) = confirmed::propose(app, command).await?.outcome.reply()?;
    Ok(())
}
