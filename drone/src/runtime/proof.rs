//! Checks the [`Proof`] that the evidence about a backend allows, once its guard is gone.

use super::evidence::evidence;
use super::leftovers::hunt_down;
use super::permit;
use crate::disk::data_dir::BackendsDir;
use holdfast_agent::{Left, Proof};
use holdfast_api::lease::KILL_MS_MAX;
use holdfast_guard::hunt::Remains;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tracing::warn;

/// Says what is left of a backend, after killing its container if it has one. Call it once nothing holds the lock on the guard's
/// log. `asks_engine`: the caller also removes whatever container the engine has of the backend.
pub(super) async fn prove_end(dirs: &BackendsDir, backend: &str, asks_engine: bool) -> Left {
    let read_dirs = dirs.clone();
    let id = backend.to_owned();
    let evidence =
        spawn_blocking(move || evidence(&read_dirs, &id)).await.map_err(io::Error::other).flatten();
    let evidence = evidence.inspect_err(|e| warn!(backend, "its directory cannot be read: {e}"));
    match evidence.unwrap_or_default().proof() {
        Proof::InitExited => {
            // An init releases the lock just before the kernel kills its namespace. A scan waits for an init that is exiting,
            // but cannot see it from another PID namespace or as another user.
            tokio::time::sleep(Duration::from_millis(KILL_MS_MAX)).await;
            Left::Nothing
        }
        Proof::EmptyCgroup(id) => {
            let remains = Arc::new(Remains::new(&id, Some(permit::path(&dirs.path().join(backend)))));
            hunt_down(backend, move || remains.look()).await;
            Left::Nothing
        }
        Proof::NoContainerStarted if asks_engine => Left::Nothing,
        Proof::NoContainerStarted | Proof::Missing => Left::Unknown,
    }
}
