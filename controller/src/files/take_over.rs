//! Takes the built-in store over, which the controllers do without a drone.

use super::confirmed;
use super::status::awaited_drones;
use crate::app::{App, Consistency, TakeOverTask};
use crate::error::Failure;
use futures::FutureExt;
use holdfast_api::ApiErrorKind;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_copies::TakeOverError;
use holdfast_core::command::{FilesAction, FilesCommand};
use holdfast_core::outcome::Outcome;
use holdfast_files::Owner;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long one request waits. The take-over goes on after it.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);

/// Begins the take-over unless it is running here. Fails with `ChangeInProgress` if it takes longer than a request may.
pub async fn take_over(app: &App, accepts_loss: bool) -> Result<(), Failure> {
    let begin = || {
        let progress = Arc::new(Mutex::new("asking the controllers".to_owned()));
        let task = app.tasks.spawn(app.stopping.clone().run_until_cancelled_owned(run(
            app.clone(),
            accepts_loss,
            progress.clone(),
        )));
        let result = task.map(|result| result.ok().flatten().unwrap_or_else(|| Err(Failure::stopping())));
        TakeOverTask { progress, result: result.boxed().shared() }
    };
    let task = app.take_over.lock().get_or_insert_with(begin).clone();
    let Ok(result) = timeout(REQUEST_DEADLINE, task.result).await else {
        let message = format!("the take-over is in progress: {}", task.progress.lock());
        return Err(Failure::new(ApiErrorKind::ChangeInProgress, message));
    };
    app.take_over.lock().take_if(|present| Arc::ptr_eq(&present.progress, &task.progress));
    result
}

async fn run(app: App, accepts_loss: bool, progress: Arc<Mutex<String>>) -> Result<(), Failure> {
    let claimed = app.copies.take_over(accepts_loss, progress).await;
    let view = app.read(Consistency::Linearizable).await?.view;
    let epoch = match claimed {
        Ok(epoch) => epoch,
        // Another controller was asked too, and has finished first.
        Err(_) if view.owned_files_store(CLUSTER_STORE)?.is_some() => return Ok(()),
        Err(TakeOverError::WouldLose(why)) => return Err(Failure::new(ApiErrorKind::ChangeUnsafe, why)),
        Err(TakeOverError::Failed(error)) => return Err(Failure::files_unavailable(error.to_string())),
    };
    own(&app, epoch).await
}

/// For a store that the cluster owns. A move into it may have claimed a later epoch, and not got as far as the log.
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
    let awaited = awaited.map_err(|error| Failure::new(ApiErrorKind::Other, error.to_string()))??;
    let action = FilesAction::Own { awaited: awaited.into_iter().collect() };
    match confirmed::propose(app, FilesCommand { store: CLUSTER_STORE.to_owned(), epoch, action })
        .await?
        .outcome
    {
        Outcome::Updated(_) => Ok(()),
        other => Err(Failure::unexpected(&other)),
    }
}
