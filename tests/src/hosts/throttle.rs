//! Starves a process of CPU by stopping and continuing it, which needs no cgroup.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

/// How long the process runs in each period.
const RUNS: Duration = Duration::from_millis(5);
/// How long it is stopped in each period: too short for the default election timeout.
const STOPPED: Duration = Duration::from_millis(145);

/// Throttles a process until it is dropped. Drop it before the process is reaped.
#[derive(Debug)]
pub(super) struct Throttle(Option<(Sender<()>, JoinHandle<()>)>);

impl Throttle {
    pub(super) fn start(pid: u32) -> Self {
        let pid = Pid::from_raw(pid.cast_signed());
        let (alive, dropped) = channel();
        let thread = spawn(move || {
            while dropped.recv_timeout(RUNS) == Err(RecvTimeoutError::Timeout) {
                // Both fail only if the process has ended.
                let _ = kill(pid, Signal::SIGSTOP);
                sleep(STOPPED);
                let _ = kill(pid, Signal::SIGCONT);
            }
        });
        Self(Some((alive, thread)))
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Some((alive, thread)) = self.0.take() {
            drop(alive);
            let _ = thread.join();
        }
    }
}
