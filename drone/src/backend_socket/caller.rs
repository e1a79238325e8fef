//! Whether a process belongs to a backend. Its user does not tell, since backends can share one.

use holdfast_guard::{container_processes, processes};
use std::io;

/// Most processes that are read for one caller.
const ANCESTORS_MAX: usize = 256;

/// How the processes of a backend are told from all others.
#[derive(Debug)]
pub enum Members {
    /// The descendants of the guard with this process id, including daemons, which it or its init inherits.
    BelowGuard(i32),
    /// They are in the cgroup of the container with this id.
    InContainer(String),
}

impl Members {
    /// Blocks while the process is in an `exec`.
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
                // An ancestor has just ended, so its children have a new parent.
                None if next != pid => pid,
                _ => break,
            };
        }
        Ok(false)
    }
}
