//! Decides how to prove that a backend is gone, if its guard has left no outcome.
//!
//! Finding no process with the backend's `HOLDFAST_BACKEND_DIR` proves nothing: the drone may run on a copy
//! of the data directory, in another PID namespace, with another runtime, or on a container engine that does
//! not know the container. So the drone records two facts about its backends, for a later drone to check:
//!
//! - The journal names the inode of the guard's log. The guard, its watchdog and the init of its PID
//!   namespace lock that file until they exit, and the lock is visible from every namespace. A copy of the
//!   file has no such lock, and the kernel does not reuse the inode while one of them lives.
//! - A container outlives its guard, so the drone notes its id before it starts the guard. The id names the container's
//!   cgroup, in which its processes are found without the engine.
//!
//! Without proof that the backend is gone, as with an old journal, nothing is reported and the key expires.

use crate::journal::{Content, FileId, Record};
use serde::{Deserialize, Serialize};

pub const CONTAINER_NOTE: &str = "container";
const CONTAINER_ID_DIGITS: usize = 64;

/// Records the container that a guard will start. It is not synced, because no container outlives a boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerNote {
    pub id: String,
    /// The PID namespace of the drone that created the container, from which its processes are visible.
    pub pid_namespace: Option<FileId>,
}

/// The evidence that a drone finds about a backend after its guard has exited and so unlocked its log.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// The backend's journal, or `None` if it is missing or damaged.
    pub record: Option<Record>,
    /// The identity of the file that is currently at the guard log's path.
    pub guard_log: Option<FileId>,
    pub container_note: Content,
    /// This drone's PID namespace; `None` if `/proc` hides processes from it.
    pub pid_namespace: Option<FileId>,
}

/// The check that proves a backend gone, so that it can be reported as terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proof {
    /// Nothing can prove that the backend is gone.
    Missing,
    /// The backend's init has exited or is exiting, which makes the kernel kill its whole PID namespace.
    InitExited,
    /// The backend has ended once the cgroup of the container with this id is empty.
    EmptyCgroup(String),
    /// No container id was recorded, so no guard started a container. The engine must confirm that none runs.
    NoContainerStarted,
}

impl Evidence {
    pub fn proof(&self) -> Proof {
        let Some(record) = &self.record else { return Proof::Missing };
        if self.guard_log.is_none() || self.guard_log != record.guard_log {
            return Proof::Missing;
        }
        if !record.is_container {
            // The guard's log is unlocked, so the init of the backend's PID namespace has exited. Without
            // such a namespace there is no proof, since processes can hide from a scan.
            return if record.contained { Proof::InitExited } else { Proof::Missing };
        }
        let note = match &self.container_note {
            Content::None => return Proof::NoContainerStarted,
            Content::Bytes(bytes) => serde_json::from_slice::<ContainerNote>(bytes).ok(),
            Content::NoFile => None,
        };
        // Validate the id, since other text could match unrelated cgroups and get their processes killed.
        let is_id = |id: &str| id.len() == CONTAINER_ID_DIGITS && id.bytes().all(|b| b.is_ascii_hexdigit());
        note.filter(|note| note.pid_namespace.is_some() && note.pid_namespace == self.pid_namespace)
            .filter(|note| is_id(&note.id))
            .map_or(Proof::Missing, |note| Proof::EmptyCgroup(note.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::tests::record;

    const LOG: Option<FileId> = Some(FileId { device: 1, inode: 2 });
    const NAMESPACE: Option<FileId> = Some(FileId { device: 4, inode: 5 });

    fn process() -> Evidence {
        let record = Some(Record { contained: true, guard_log: LOG, ..record() });
        Evidence { record, guard_log: LOG, container_note: Content::None, pid_namespace: NAMESPACE }
    }

    fn container(id: &str, pid_namespace: Option<FileId>) -> Evidence {
        let note = serde_json::to_vec(&ContainerNote { id: id.to_owned(), pid_namespace }).unwrap();
        let mut evidence = Evidence { container_note: Content::Bytes(note), ..process() };
        evidence.record.as_mut().unwrap().is_container = true;
        evidence
    }

    #[test]
    fn a_free_lock_proves_something_only_on_the_file_that_the_guard_had() {
        let id = "9e".repeat(32);
        assert_eq!(process().proof(), Proof::InitExited);
        assert_eq!(container(&id, NAMESPACE).proof(), Proof::EmptyCgroup(id.clone()));
        for evidence in [process(), container(&id, NAMESPACE)] {
            for guard_log in
                [None, Some(FileId { device: 1, inode: 3 }), Some(FileId { device: 2, inode: 2 })]
            {
                let mut other = Evidence { guard_log, ..evidence.clone() };
                assert_eq!(other.proof(), Proof::Missing, "{guard_log:?}");
                other.record.as_mut().unwrap().guard_log = None;
                assert_eq!(other.proof(), Proof::Missing, "a journal of an earlier release");
            }
        }
        let mut uncontained = process();
        uncontained.record.as_mut().unwrap().contained = false;
        assert_eq!(uncontained.proof(), Proof::Missing);
        assert_eq!(Evidence { record: None, ..process() }.proof(), Proof::Missing);
    }

    #[test]
    fn a_cgroup_is_scanned_only_by_a_whole_id_and_from_where_it_was_visible() {
        let id = "9e".repeat(32);
        let noted = |container_note| Evidence { container_note, ..container(&id, NAMESPACE) };
        for evidence in [
            container("docker", NAMESPACE),
            container(&id, Some(FileId { device: 4, inode: 6 })),
            Evidence { pid_namespace: None, ..container(&id, NAMESPACE) },
            Evidence { pid_namespace: None, ..container(&id, None) },
            noted(Content::Bytes(Vec::new())),
            noted(Content::NoFile),
        ] {
            assert_eq!(evidence.proof(), Proof::Missing, "{evidence:?}");
        }
        assert_eq!(noted(Content::None).proof(), Proof::NoContainerStarted);
    }
}
