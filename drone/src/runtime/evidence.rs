//! Records and collects the [`Evidence`] from which a drone decides whether an unguarded backend has ended.

use crate::disk::data_dir::{BackendsDir, file_id};
use crate::disk::small_files;
use holdfast_agent::{CONTAINER_NOTE, ContainerNote, Evidence, FileId, JOURNAL_BYTES_MAX, Proof, Record};
use holdfast_guard::INIT_NAME;
use holdfast_guard::processes::{self, Process};
use std::io;
use tokio::task::spawn_blocking;

const INIT_NOTE: &str = "init";

/// Returns this process's PID namespace, or `None` if `/proc` hides other users' processes such as PID 1.
fn visible_pid_namespace() -> Option<FileId> {
    processes::read(1, "cgroup").ok().flatten()?;
    std::fs::metadata("/proc/self/ns/pid").ok().as_ref().map(file_id)
}

/// Records a backend's container id. Must be called before the guard is started.
pub(super) async fn note_container(dirs: &BackendsDir, backend: &str, id: &str) -> io::Result<()> {
    let note = ContainerNote { id: id.to_owned(), pid_namespace: visible_pid_namespace() };
    tokio::fs::write(dirs.path().join(backend).join(CONTAINER_NOTE), serde_json::to_vec(&note)?).await
}

/// Records the start time of a backend's init, which unlike its pid is the same in every PID namespace.
pub(super) fn note_init(dirs: &BackendsDir, backend: &str, pid: i32) {
    let Ok(Some(init)) = processes::one(pid) else { return };
    let path = dirs.path().join(backend).join(INIT_NOTE);
    // Write in the background, as the disk may hang. Without the file, a later drone that ends this backend
    // merely waits longer, since it cannot tell the backend's init from those of other backends.
    spawn_blocking(move || std::fs::write(path, format!("{}\n{}", init.started, time_offsets()?)));
}

/// Returns the offsets of this time namespace, by which the start times in `/proc` are shifted.
fn time_offsets() -> io::Result<String> {
    Ok(processes::if_there(std::fs::read_to_string("/proc/self/timens_offsets"))?.unwrap_or_default())
}

fn noted_init(dirs: &BackendsDir, backend: &str) -> Option<u64> {
    let note = small_files::read(&dirs.path().join(backend).join(INIT_NOTE), JOURNAL_BYTES_MAX).ok()?;
    let (started, offsets) = std::str::from_utf8(note.bytes()?).ok()?.split_once('\n')?;
    if time_offsets().ok()? == offsets { started.parse().ok() } else { None }
}

pub(super) fn evidence(dirs: &BackendsDir, backend: &str) -> io::Result<Evidence> {
    let note = dirs.path().join(backend).join(CONTAINER_NOTE);
    Ok(Evidence {
        record: dirs.look(backend)?.journal.bytes().and_then(|bytes| Record::decode(bytes).ok()),
        guard_log: std::fs::metadata(dirs.guard_log(backend)).ok().as_ref().map(file_id),
        container_note: small_files::read(&note, JOURNAL_BYTES_MAX)?,
        pid_namespace: visible_pid_namespace(),
    })
}

/// Which processes that are unreadable in `/proc` may belong to an ending backend. The drone waits for those
/// to exit. The backend's guard is not covered, since its file lock shows whether it runs.
pub(super) enum Suspects {
    All,
    /// Only the PID namespace's init is waited for, since it exits last. Holds its start time, if recorded.
    Init(Option<u64>),
    /// No unreadable process is waited for: the backend is a container, whose processes are found by cgroup.
    None,
}

impl Suspects {
    pub(super) fn of(dirs: &BackendsDir, backend: &str) -> Self {
        match evidence(dirs, backend).unwrap_or_default().proof() {
            Proof::Missing => Self::All,
            Proof::InitExited => Self::Init(noted_init(dirs, backend)),
            Proof::EmptyCgroup(_) | Proof::NoContainerStarted => Self::None,
        }
    }

    pub(super) fn include(&self, process: &Process) -> bool {
        match self {
            Self::All => true,
            Self::Init(started) => {
                started.is_none_or(|started| started == process.started)
                    && processes::has_name(process.pid, INIT_NAME).unwrap_or(true)
            }
            Self::None => false,
        }
    }
}
