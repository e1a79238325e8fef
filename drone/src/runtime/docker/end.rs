//! Kills containers whose guard has died or was never started.

use super::engine::{Engine, is_not_found};
use crate::runtime::leftovers::hunt_down;
use bollard::errors::Error as EngineError;
use bollard::query_parameters::{InspectContainerOptions, RemoveContainerOptionsBuilder};
use holdfast_guard::hunt::Leftovers;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::{sleep, timeout};
use tracing::warn;

const INSPECT_MAX: Duration = Duration::from_secs(2);
const REMOVE_MAX: Duration = Duration::from_secs(10);
const REMOVE_INTERVAL: Duration = Duration::from_millis(500);

/// An error after which a container may still exist.
#[derive(Debug, thiserror::Error)]
pub enum EndError {
    #[error("the engine: {0}")]
    Engine(#[from] EngineError),
    #[error("the engine does not answer")]
    TooLong,
    /// A task that reads the drone's own files has panicked.
    #[error("a look at the drone's own files: {0}")]
    Look(#[from] JoinError),
}

/// Kills a container, directly and through the engine, until its processes and its start permit are gone.
/// Does not wait for the engine. `seen` is true if the container's processes were visible here before.
pub(super) async fn end(engine: &Engine, id: &str, permit: &Path, seen: bool) {
    let by_engine = async {
        while let Err(e) = remove(engine, id).await {
            warn!(container = id, "cannot remove the container: {e}");
            sleep(REMOVE_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = kill(engine, id, Some(permit), seen) => {}
        () = by_engine => {}
    }
}

/// Kills and removes a container. If the engine fails, the processes visible here are still killed.
pub(super) async fn end_and_remove(engine: &Engine, id: &str, permit: Option<&Path>) -> Result<(), EndError> {
    // Ask the engine concurrently, since it can kill containers that this process may not signal.
    let (removed, ()) = tokio::join!(remove(engine, id), async {
        if timeout(REMOVE_MAX, kill(engine, id, permit, false)).await.is_err() {
            warn!(container = id, "timed out killing the container's processes");
        }
    });
    removed
}

/// Removes a container, running or not, with its anonymous volumes.
pub(super) async fn remove(engine: &Engine, id: &str) -> Result<(), EndError> {
    let docker = engine.reached().await;
    let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
    match timeout(REMOVE_MAX, docker.remove_container(id, Some(options))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) if is_not_found(&e) => Ok(()),
        Ok(Err(e)) => Err(e.into()),
        Err(_) => Err(EndError::TooLong),
    }
}

/// Returns true if the engine reports the container as running. If the engine does not respond, returns false
/// only if its processes are visible here, since a scan would then have found the container's.
async fn may_run_unseen(engine: &Engine, id: &str) -> bool {
    let says_running = match engine.client() {
        None => None,
        Some(docker) => {
            let inspected = docker.inspect_container(id, None::<InspectContainerOptions>);
            match timeout(INSPECT_MAX, inspected).await {
                Ok(Ok(container)) => Some(container.state.and_then(|state| state.running).unwrap_or(false)),
                Ok(Err(e)) if is_not_found(&e) => Some(false),
                _ => None,
            }
        }
    };
    says_running.unwrap_or_else(|| !engine.shows_processes())
}

/// Kills a container's processes until none is left and its start permit file, if any, is gone. If no process
/// was ever seen here, keeps trying for as long as the engine reports the container as running.
async fn kill(engine: &Engine, id: &str, permit: Option<&Path>, seen: bool) {
    let remains = Arc::new(Leftovers::new(id, permit.map(Path::to_owned)).with_seen(seen));
    loop {
        let looked_at = Arc::clone(&remains);
        hunt_down(id, move || looked_at.look()).await;
        if remains.were_seen() || !may_run_unseen(engine, id).await {
            return;
        }
        sleep(REMOVE_INTERVAL).await;
    }
}
