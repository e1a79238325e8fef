//! Collects the [`Evidence`] about a backend whose guard is gone, and checks the [`Proof`] that it allows.

use super::leftovers::hunt_down;
use super::permit;
use crate::data_dir::{BackendsDir, file_id};
use crate::small_files;
use holdfast_agent::{
    CONTAINER_NOTE, ContainerNote, Content, Evidence, FileId, JOURNAL_BYTES_MAX, Left, Proof, Record,
};
use holdfast_api::lease::KILL_MS_MAX;
use holdfast_guard::hunt::Remains;
use holdfast_guard::processes;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tracing::warn;

/// This process's PID namespace; `None` if `/proc` hides other users' processes, of which the first is an example.
fn visible_pid_namespace() -> Option<FileId> {
    processes::read(1, "cgroup").ok().flatten()?;
    std::fs::metadata("/proc/self/ns/pid").ok().as_ref().map(file_id)
}

/// Notes a backend's container. Call it before the guard is started.
pub(super) async fn note_container(dirs: &BackendsDir, backend: &str, id: &str) -> io::Result<()> {
    let note = ContainerNote { id: id.to_owned(), pid_namespace: visible_pid_namespace() };
    tokio::fs::write(dirs.path().join(backend).join(CONTAINER_NOTE), serde_json::to_vec(&note)?).await
}

fn evidence(dirs: &BackendsDir, backend: &str) -> io::Result<Evidence> {
    let note = dirs.path().join(backend).join(CONTAINER_NOTE);
    let record = match dirs.look(backend)?.journal {
        Content::Bytes(bytes) => Record::decode(&bytes).ok(),
        Content::None | Content::NoFile => None,
    };
    Ok(Evidence {
        record,
        guard_log: std::fs::metadata(dirs.guard_log(backend)).ok().as_ref().map(file_id),
        container_note: small_files::read(&note, JOURNAL_BYTES_MAX)?,
        pid_namespace: visible_pid_namespace(),
    })
}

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
            let remains = Arc::new(Remains::new(&id, Some(permit::path(&dirs.path().join(backend))), false));
            hunt_down(backend, move || remains.look()).await;
            Left::Nothing
        }
        Proof::NoContainerStarted if asks_engine => Left::Nothing,
        Proof::NoContainerStarted | Proof::Missing => Left::Unknown,
    }
}
