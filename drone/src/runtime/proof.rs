//! Proves from a backend's evidence that it has ended, once its guard is gone. See [`Proof`].

use super::evidence::evidence;
use super::leftovers::hunt_down;
use super::permit;
use crate::disk::data_dir::BackendsDir;
use holdfast_agent::{Left, Proof};
use holdfast_api::lease::KILL_MS_MAX;
use holdfast_guard::hunt::Leftovers;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tracing::warn;

/// Kills the backend's container, if any, and returns whether any process may be left. Call this once
/// `guard.log` is unlocked. Set `asks_engine` if the caller also removes the container through the engine.
/// Only then does a backend without a recorded container id count as gone.
pub(super) async fn prove_end(dirs: &BackendsDir, backend: &str, asks_engine: bool) -> Left {
    let read_dirs = dirs.clone();
    let id = backend.to_owned();
    let evidence =
        spawn_blocking(move || evidence(&read_dirs, &id)).await.map_err(io::Error::other).flatten();
    let evidence = evidence.inspect_err(|e| warn!(backend, "cannot read the backend's files: {e}"));
    match evidence.unwrap_or_default().proof() {
        Proof::InitExited => {
            // The PID namespace's init unlocks `guard.log` as it exits, and the kernel then kills the other
            // processes. Wait for that: a scan from another namespace or user would not see them.
            tokio::time::sleep(Duration::from_millis(KILL_MS_MAX)).await;
            Left::Nothing
        }
        Proof::EmptyCgroup(id) => {
            let remains = Arc::new(Leftovers::new(&id, Some(permit::path(&dirs.path().join(backend)))));
            hunt_down(backend, move || remains.look()).await;
            Left::Nothing
        }
        Proof::NoContainerStarted if asks_engine => Left::Nothing,
        Proof::NoContainerStarted | Proof::Missing => Left::Unknown,
    }
}
