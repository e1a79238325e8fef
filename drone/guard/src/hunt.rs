//! Kills processes until two scans in a row find none. The second scan catches forks during the first.
//!
//! Each scan kills what it finds, and returns true if a process may be left. A failed scan counts as true.

use crate::log::log_line;
use crate::{container_processes, processes};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

/// The initial pause between scans. It grows by a tenth each time, since a scan reads all of `/proc`.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const EMPTY_LOOKS: u32 = 2;
/// How many scans must fail before a failure is logged. An exiting process can make a few scans fail.
const FAILURES_BEFORE_LOG: u32 = 20;

#[derive(Debug, Default)]
pub struct Hunt {
    empty_looks: u32,
    failed_looks: u32,
    pause: Duration,
}

impl Hunt {
    /// Records a scan's result. Returns the pause until the next scan, or `None` if no process is left.
    pub fn next(&mut self, look: io::Result<bool>, log: impl FnOnce(&str)) -> Option<Duration> {
        self.empty_looks = if matches!(look, Ok(false)) { self.empty_looks + 1 } else { 0 };
        if let Err(e) = look {
            self.failed_looks = self.failed_looks.saturating_add(1);
            if self.failed_looks == FAILURES_BEFORE_LOG {
                log(&format!("cannot look for what is left of it, so it is not reported as ended: {e}"));
            }
        }
        self.pause = (self.pause + self.pause / 10).clamp(PAUSE_MIN, PAUSE_MAX);
        match self.empty_looks {
            0 => Some(self.pause),
            EMPTY_LOOKS.. => None,
            _ => Some(PAUSE_MIN),
        }
    }

    /// Repeats `look` on this thread until no process is left.
    pub(crate) fn run(mut look: impl FnMut() -> io::Result<bool>) {
        let mut hunt = Self::default();
        while let Some(pause) = hunt.next(look(), log_line) {
            thread::sleep(pause);
        }
    }
}

/// Returns this process's children that have no entry in `/proc`. `hidepid` hides a process that has changed
/// its user or forbids core dumps, but the parent's `children` file (`CONFIG_PROC_CHILDREN`) still lists it.
pub fn hidden_children() -> io::Result<Vec<i32>> {
    let mut hidden = Vec::new();
    for thread in fs::read_dir("/proc/self/task")? {
        let children = processes::if_there(fs::read_to_string(thread?.path().join("children")))?;
        for pid in children.unwrap_or_default().split_ascii_whitespace().filter_map(|pid| pid.parse().ok()) {
            if processes::one(pid)?.is_none() {
                hidden.push(pid);
            }
        }
    }
    Ok(hidden)
}

/// Reaps the child `pid`, or kills it if it still runs. No other thread may reap it meanwhile.
pub fn end_child(pid: i32) {
    if matches!(processes::reap(Some(pid)), Ok(None)) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

/// The three states of deleting a container's permit, the mounted file without which it cannot start.
const PRESENT: u8 = 0;
const BEING_REMOVED: u8 = 1;
const GONE: u8 = 2;

/// What may be left of a container: its processes, and its permit, a mounted file that it needs to start.
#[derive(Debug)]
pub struct Leftovers {
    id: String,
    permit: Option<(PathBuf, Arc<AtomicU8>)>,
    seen: AtomicBool,
}

impl Leftovers {
    pub fn new(id: &str, permit: Option<PathBuf>) -> Self {
        let permit = permit.map(|path| (path, Arc::new(AtomicU8::new(PRESENT))));
        Self { id: id.to_owned(), permit, seen: AtomicBool::new(false) }
    }

    pub fn with_seen(self, seen: bool) -> Self {
        Self { seen: AtomicBool::new(seen), ..self }
    }

    /// Starts deleting the permit, a mounted file that the container needs to start, and kills its processes.
    /// Returns true if it found a process, or if the permit may still have existed when the scan began.
    pub fn look(&self) -> io::Result<bool> {
        let may_start = !self.remove_permit();
        let found = container_processes::kill_all(&self.id)? > 0;
        self.seen.fetch_or(found, Ordering::Relaxed);
        Ok(found || may_start)
    }

    /// Returns true if a scan ever found a process. If not, the processes may just be invisible here.
    pub fn were_seen(&self) -> bool {
        self.seen.load(Ordering::Relaxed)
    }

    /// Deletes the permit file on another thread, since the disk may hang. Returns whether it is gone.
    pub(crate) fn remove_permit(&self) -> bool {
        let Some((path, state)) = &self.permit else { return true };
        if let Err(now) = state.compare_exchange(PRESENT, BEING_REMOVED, Ordering::SeqCst, Ordering::SeqCst) {
            return now == GONE;
        }
        let (path, shared) = (path.clone(), Arc::clone(state));
        let remove = move || match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                log_line(&format!("cannot remove the permit: {e}"));
                shared.store(PRESENT, Ordering::SeqCst);
            }
            _ => shared.store(GONE, Ordering::SeqCst),
        };
        if thread::Builder::new().spawn(remove).is_err() {
            state.store(PRESENT, Ordering::SeqCst);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_empty_looks_in_a_row_end_a_hunt() {
        let (mut hunt, failed) = (Hunt::default(), || Err(io::Error::other("no descriptor")));
        let looks = [Ok(false), Ok(true), Ok(false), failed(), Ok(false), Ok(false)];
        let goes_on = looks.map(|look| hunt.next(look, |_| {}).is_some());
        assert_eq!(goes_on, [true, true, true, true, true, false]);
    }

    #[test]
    fn a_hunt_that_never_ends_looks_once_a_second_and_logs_once() {
        let (mut hunt, mut logged) = (Hunt::default(), 0);
        let pauses: Vec<_> =
            (0..100).map(|_| hunt.next(Err(io::Error::other("x")), |_| logged += 1)).collect();
        assert_eq!((pauses[0], pauses[99], logged), (Some(PAUSE_MIN), Some(PAUSE_MAX), 1));
        assert_eq!(hunt.next(Ok(false), |_| {}), Some(PAUSE_MIN));
    }
}
