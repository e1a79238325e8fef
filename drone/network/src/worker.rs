//! A thread that repeats one job, and remembers whether it keeps failing.

use crate::kernel::errors::IoResultExt;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use tracing::warn;

/// Consecutive failures before a problem is reported. A single failure is often a race with another program.
const FAILURES_BEFORE_PROBLEM: u32 = 3;
/// A failed run that took at least this long counts as a hang, and is reported without waiting for more.
const HANG_MIN: Duration = Duration::from_secs(10);
/// To bound its CPU use, a job pauses for this multiple of its last run time, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(5);

fn is_problem(failures: u32, last_run: Duration) -> bool {
    failures >= FAILURES_BEFORE_PROBLEM || last_run >= HANG_MIN
}

#[derive(Debug)]
pub struct Worker {
    running: Mutex<Option<(SyncSender<()>, JoinHandle<()>)>>,
    problem: Arc<Mutex<Option<String>>>,
}

impl Worker {
    pub fn start<T: Send + Sync + 'static>(
        name: &'static str,
        interval: Duration,
        subject: &Arc<T>,
        job: impl Fn(&T) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (waker, wakes) = mpsc::sync_channel(1);
        let problem = Arc::new(Mutex::new(None));
        let reported = Arc::clone(&problem);
        let subject = Arc::clone(subject);
        let repeat = move || {
            let mut failures = 0_u32;
            let mut pause = interval;
            while wakes.recv_timeout(pause) != Err(RecvTimeoutError::Disconnected) {
                let began = Instant::now();
                if let Err(error) = job(&subject) {
                    failures = failures.saturating_add(1);
                    if is_problem(failures, began.elapsed()) && reported.lock().is_none() {
                        warn!(job = name, %error, "cannot maintain the backends' network");
                        *reported.lock() = Some(error.to_string());
                    }
                } else {
                    failures = 0;
                    *reported.lock() = None;
                }
                pause = (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX).max(interval);
            }
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(repeat).cannot("start a thread")?;
        Ok(Self { running: Mutex::new(Some((waker, thread))), problem })
    }

    /// Makes the job run again without waiting for its interval.
    pub fn wake(&self) {
        if let Some((waker, _)) = &*self.running.lock() {
            let _ = waker.try_send(());
        }
    }

    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Stops the thread, after waiting for a job that is running or has been woken.
    pub fn stop(&self) {
        let running = self.running.lock().take();
        if let Some((waker, thread)) = running {
            drop(waker);
            let _ = thread.join();
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hang_is_a_problem_at_once_and_a_quick_failure_only_if_it_repeats() {
        assert!(is_problem(1, Duration::from_secs(30)));
        assert!(!is_problem(2, Duration::from_millis(50)));
        assert!(is_problem(3, Duration::from_millis(50)));
    }
}
