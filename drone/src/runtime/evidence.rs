//! Notes and collects the [`Evidence`] about a backend, for a drone that finds its guard gone.

use crate::data_dir::{BackendsDir, file_id};
use crate::small_files;
use holdfast_agent::{CONTAINER_NOTE, ContainerNote, Content, Evidence, FileId, JOURNAL_BYTES_MAX, Record};
use holdfast_guard::processes;
use std::io;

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

pub(super) fn evidence(dirs: &BackendsDir, backend: &str) -> io::Result<Evidence> {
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
