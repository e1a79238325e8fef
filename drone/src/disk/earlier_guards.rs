//! Keeps a resent spawn from starting a backend twice, even if the backend's directory is gone.
//!
//! The controllers repeat an unacknowledged spawn to the next drone with the same data id. The backend's
//! directory may have been moved or rolled back, but its guard's command line still names the backend.

use holdfast_guard::{GUARD_ARGUMENT, processes};
use std::collections::HashMap;
use std::io;

/// The guards that were already running on this machine when this drone started.
#[derive(Debug, Default)]
pub(crate) struct EarlierGuards {
    /// The pids of each guard and its forks, by backend id.
    pids: HashMap<String, Vec<i32>>,
}

impl EarlierGuards {
    pub(crate) fn find() -> io::Result<Self> {
        let mut found = Self::default();
        for pid in processes::pids()? {
            match guarded_by(pid) {
                Ok(Some(backend)) => found.pids.entry(backend).or_default().push(pid),
                Ok(None) => {}
                // `hidepid` hides the processes of other users.
                Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
                Err(e) => return Err(e),
            }
        }
        Ok(found)
    }

    pub(crate) fn processes(&self) -> &HashMap<String, Vec<i32>> {
        &self.pids
    }

    /// Returns true if one of these guards still supervises `backend`, or if that cannot be determined.
    pub(crate) fn guard(&self, backend: &str) -> bool {
        let is_guard = |pid: &i32| guarded_by(*pid).map_or(true, |its| its.as_deref() == Some(backend));
        self.pids.get(backend).is_some_and(|pids| pids.iter().any(is_guard))
    }
}

/// Returns the id of the backend that process `pid` guards, or `None` if it is not a guard.
fn guarded_by(pid: i32) -> io::Result<Option<String>> {
    // Check the name first: reading the command line of a hung process could block indefinitely.
    if !processes::read(pid, "comm")?.is_some_and(|name| name.starts_with(b"holdfast-")) {
        return Ok(None);
    }
    let line = String::from_utf8(processes::read(pid, "cmdline")?.unwrap_or_default()).unwrap_or_default();
    Ok(match line.split('\0').collect::<Vec<_>>()[..] {
        ["holdfast-drone", GUARD_ARGUMENT, backend, ""] => Some(backend.to_owned()),
        _ => None,
    })
}
