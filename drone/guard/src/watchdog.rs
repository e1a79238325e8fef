//! The watchdog, which the guard forks if it has no PID namespace. It kills the backend when the guard dies
//! or the hard deadline passes. If the watchdog is stopped, a kernel timer resumes it at the deadline.

use crate::alarm::Alarm;
use crate::clock::{BootTimer, boot_ms};
use crate::container_processes::Init;
use crate::deadline::SharedDeadline;
use crate::engine::{self, Inspected};
use crate::forked::{detach, exit_now};
use crate::hunt::{Hunt, Leftovers};
use crate::log::log_line;
use crate::{ContainerTarget, precedence, processes};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{ForkResult, Pid, fork};
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

const ENGINE_MS_MAX: i64 = 2_000;
/// The delay before a watchdog locks its memory, so that it takes no CPU from the starting command.
const LOCK_AFTER_MS: i32 = 20;
const REMOVE_INTERVAL: Duration = Duration::from_millis(500);

pub const WATCHDOG_NAME: &CStr = c"holdfast-deputy";

/// The process name of `holdfast run`'s watchdog, chosen so that `pkill holdfast` misses it.
pub(crate) const DISGUISED_NAME: &CStr = c"lease-watchdog";

/// Forks a watchdog that calls `end` at the deadline or the guard's death. The caller must have one thread.
pub(crate) fn start(name: &CStr, deadline: &SharedDeadline, end: impl FnOnce()) -> io::Result<Pid> {
    let guard = processes::handle(Pid::this().as_raw())?;
    let guard = guard.ok_or_else(|| io::Error::other("this process is not there"))?;
    // SAFETY: the guard has one thread, so the child is not limited to async-signal-safe calls.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => {
            holdfast_logging::forked();
            let _ = prctl::set_name(name);
            if name == DISGUISED_NAME {
                // Hiding from `pkill` is best effort: the watchdog enforces the deadline either way.
                let _ = (nix::unistd::setsid(), processes::retitle(name.to_bytes()));
            }
            detach();
            // Kill at once if waiting fails, since a backend must not run without a watchdog.
            if let Err(e) = wait(&guard, deadline) {
                log_line(&format!("the watchdog cannot wait: {e}"));
            }
            end();
            exit_now(0)
        }
    }
}

fn wait(guard: &OwnedFd, deadline: &SharedDeadline) -> io::Result<()> {
    let (timer, continued) = (BootTimer::new()?, Alarm::new(Signal::SIGCONT)?);
    let mut lock_after_ms = Some(LOCK_AFTER_MS);
    loop {
        // Reread the deadline after each wake-up, since it may have been extended.
        let hard_boot_ms = deadline.get();
        continued.set(Some(hard_boot_ms))?;
        if boot_ms() >= hard_boot_ms {
            return Ok(());
        }
        timer.arm(Some(hard_boot_ms))?;
        let [has_ended] = timer.wait([(guard.as_raw_fd(), libc::POLLIN)], lock_after_ms.unwrap_or(-1))?;
        if has_ended {
            return Ok(());
        }
        if lock_after_ms.take().is_some() && boot_ms() < deadline.get() {
            // Lock the watchdog in memory: paging must not delay its kill, which no kernel timer backs up.
            precedence::lock_memory();
        }
    }
}

/// Kills a container from its watchdog, and returns once no process is left.
pub(crate) fn end_container(target: &ContainerTarget, deadline: &SharedDeadline) {
    // Kill init first: finding the other processes scans `/proc`, which takes seconds on a busy machine.
    let init = deadline.container_init().and_then(|pid| Init::open(&target.id, pid).ok()?);
    if let Some(init) = &init {
        let _ = init.signal(libc::SIGKILL);
    }
    let remains = Leftovers::new(&target.id, Some(target.permit.clone())).with_seen(init.is_some());
    loop {
        Hunt::run(|| remains.look());
        // Return unless the container still runs and this watchdog has never seen its processes in `/proc`.
        // In that case only the container engine can end it.
        if remains.were_seen() || !says_running(target) {
            return;
        }
        let path = format!("/containers/{}?force=true&v=true", target.id);
        if let Err(e) = engine::ask(&target.engine, "DELETE", &path, ENGINE_MS_MAX) {
            log_line(&format!("the watchdog cannot remove the container: {e}"));
        }
        std::thread::sleep(REMOVE_INTERVAL);
    }
}

/// Returns true if the engine reports the container as running, and false if it does not respond.
fn says_running(target: &ContainerTarget) -> bool {
    let path = format!("/containers/{}/json", target.id);
    match engine::ask(&target.engine, "GET", &path, ENGINE_MS_MAX) {
        Ok(answer) => {
            answer.is_success()
                && serde_json::from_slice::<Inspected>(&answer.body).is_ok_and(|it| it.state.running)
        }
        Err(e) => {
            log_line(&format!("the watchdog cannot inspect the container: {e}"));
            false
        }
    }
}
