//! What can prove that nothing is left of a backend whose guard has left no outcome.
//!
//! A scan that finds no marked process proves nothing: the drone may run on a copy of the data directory, in another PID
//! namespace, with another runtime, or on an engine that does not know the container. So the drone records two facts about
//! the very processes that it starts, and a later drone checks those:
//!
//! - The journal names the inode of the guard's log. The guard, its watchdog and the init of its PID namespace hold a lock on
//!   that file until they exit, whoever looks and from whichever namespace. A copy of the file has no such lock, and the kernel
//!   does not reuse the inode while one of them lives.
//! - A container outlives its guard, so the drone notes its id before it starts the guard. The id names the container's
//!   cgroup, in which its processes are found without the engine.
//!
//! Without a proof the drone reports nothing, and the key expires. Journals of earlier releases have none.

use crate::journal::{Content, FileId, Record};
use serde::{Deserialize, Serialize};

/// Name of the [`ContainerNote`] in the backend's directory.
pub const CONTAINER_NOTE: &str = "container";
/// Length of a container's id, in hexadecimal digits.
const CONTAINER_ID_DIGITS: usize = 64;

/// The container that a guard is to start. It is not synced, because no container outlives a boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerNote {
    /// Its id, as the engine gave it.
    pub id: String,
    /// The PID namespace of the drone that created it, from which its processes are visible.
    pub pid_namespace: Option<FileId>,
}

/// What a drone finds of a backend once no process holds the lock on the guard's log.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// Its journal; `None` if that is missing or damaged.
    pub record: Option<Record>,
    /// The file that is its guard's log now.
    pub guard_log: Option<FileId>,
    /// The content of its [`CONTAINER_NOTE`].
    pub container_note: Content,
    /// This drone's PID namespace; `None` if `/proc` hides processes from it.
    pub pid_namespace: Option<FileId>,
}

/// What has to be checked before a backend is reported as terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proof {
    /// Nothing can prove its end.
    Missing,
    /// The backend's init has exited or is exiting, which makes the kernel kill its whole PID namespace.
    InitExited,
    /// The backend has ended once the cgroup of the container with this id is empty.
    EmptyCgroup(String),
    /// Without a note, no guard was given a container to start. The engine has to confirm that none runs.
    NoContainerStarted,
}

impl Evidence {
    pub fn proof(&self) -> Proof {
        let Some(record) = &self.record else { return Proof::Missing };
        if self.guard_log.is_none() || self.guard_log != record.guard_log {
            return Proof::Missing;
        }
        if !record.is_container {
            // Without a PID namespace, a process that has changed its environment is not found.
            return if record.contained { Proof::InitExited } else { Proof::Missing };
        }
        let note = match &self.container_note {
            Content::None => return Proof::NoContainerStarted,
            Content::Bytes(bytes) => serde_json::from_slice::<ContainerNote>(bytes).ok(),
            Content::NoFile => None,
        };
        // Any other text could match the cgroups of unrelated processes, which would then be killed.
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
