//! The first and last steps of a process that the guard has forked.

use nix::unistd::{Pid, setpgid};
use std::os::fd::{AsFd, AsRawFd};

/// Leaves the guard's process group, so that one signal does not stop both, and its pipes, whose ends must be seen when it dies.
pub fn detach() {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    if let Ok(null) = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null") {
        for fd in [libc::STDIN_FILENO, libc::STDOUT_FILENO] {
            // SAFETY: plain descriptor numbers of this process; nothing in it owns 0 and 1 as Rust objects across this.
            unsafe { libc::dup2(null.as_fd().as_raw_fd(), fd) };
        }
    }
}

/// Ends a forked process. One that has failed may have said why.
pub fn exit_now(code: i32) -> ! {
    if code != 0 {
        holdfast_logging::flush();
    }
    // SAFETY: ends the process without running the guard's destructors, which are not the child's.
    unsafe { libc::_exit(code) }
}
