//! The first and last steps of a process that the guard has forked.

use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, dup2_stdin, dup2_stdout, fork, setpgid};
use std::io;

/// Leaves the guard's process group, so that one signal cannot stop both the guard and this child. Also
/// closes the inherited stdin and stdout, so that the drone sees EOF when the guard dies.
pub fn detach() {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    if let Ok(null) = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null") {
        let _ = dup2_stdin(&null);
        let _ = dup2_stdout(&null);
    }
}

/// Tries `step` in a child process, since the step is irreversible or seccomp may kill the process that runs
/// it. The caller must have only one thread.
pub fn rehearse(step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // SAFETY: this process has one thread, so the child is not limited to async-signal-safe calls.
    let ForkResult::Parent { child } = unsafe { fork() }? else {
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
        let code = step().map_or_else(|e| e.raw_os_error().unwrap_or(libc::EPERM), |()| 0);
        // SAFETY: ends the process without running the guard's destructors, which are not the child's.
        unsafe { libc::_exit(code) }
    };
    match waitpid(child, None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        WaitStatus::Exited(_, code) => Err(io::Error::from_raw_os_error(code)),
        WaitStatus::Signaled(_, Signal::SIGSYS, _) => {
            Err(io::Error::other("a seccomp filter forbids it (systemd: SystemCallFilter=)"))
        }
        other => Err(io::Error::other(format!("the process that tried it ended with {other:?}"))),
    }
}

/// Exits a forked process. On failure, flushes the log first.
pub fn exit_now(code: i32) -> ! {
    if code != 0 {
        holdfast_logging::flush();
    }
    // SAFETY: ends the process without running the guard's destructors, which are not the child's.
    unsafe { libc::_exit(code) }
}
