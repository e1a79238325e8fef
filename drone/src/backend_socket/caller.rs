//! Checks whether a process belongs to a backend. The user id is not enough, since backends can share one.

use holdfast_guard::{container_processes, processes};
use std::io;

const ANCESTORS_MAX: usize = 256;

/// The rule that identifies the processes of a backend.
#[derive(Debug)]
pub enum Members {
    /// Descendants of the guard with this pid. Daemons count, since the guard or its init inherits them.
    BelowGuard(i32),
    /// Processes in the cgroup of the container with this id.
    InContainer(String),
}

impl Members {
    /// Returns true if process `pid` belongs to the backend. Blocks while that process is in an `exec`.
    pub(super) fn include(&self, pid: i32) -> io::Result<bool> {
        let guard = match self {
            Self::BelowGuard(guard) => *guard,
            Self::InContainer(container) => return container_processes::belongs(container, pid),
        };
        let mut next = pid;
        for _ in 0..ANCESTORS_MAX {
            next = match processes::one(next)? {
                Some(process) if process.parent == guard => return Ok(true),
                Some(process) if process.parent > 1 => process.parent,
                // An ancestor has just exited and its children were reparented, so start over.
                None if next != pid => pid,
                _ => break,
            };
        }
        Ok(false)
    }
}
