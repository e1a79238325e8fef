//! Uses ptrace to keep the command of `holdfast run` from outliving the guard. The guard traces all of the
//! command's processes and threads, so the kernel kills them when the guard dies. The guard inspects nothing,
//! and resumes a tracee at once whenever it stops.

use crate::forked::exit_now;
use nix::errno::Errno;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid, fork};
use std::io::{self, Read};

const OPTIONS: i32 = libc::PTRACE_O_EXITKILL
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE;

pub(crate) fn request(request: libc::c_long, pid: Pid, data: i32) -> io::Result<()> {
    let (pid, data) = (libc::c_long::from(pid.as_raw()), libc::c_long::from(data));
    // SAFETY: the ptrace requests that callers pass take only integers.
    Errno::result(unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0usize, data) })?;
    Ok(())
}

/// Traces a child of this process, and all its future descendants.
pub(crate) fn seize(child: Pid) -> io::Result<()> {
    request(libc::PTRACE_SEIZE.into(), child, OPTIONS)
}

/// Tests whether this process, which must have a single thread, may trace its children.
pub(crate) fn probe() -> io::Result<()> {
    let (mut wait, go) = io::pipe()?;
    // SAFETY: the guard has one thread, so the child is not limited to async-signal-safe calls.
    let ForkResult::Parent { child } = unsafe { fork() }? else {
        drop(go);
        let _ = wait.read(&mut [0]);
        exit_now(0)
    };
    let seized = seize(child);
    nix::sys::signal::kill(child, nix::sys::signal::Signal::SIGKILL)?;
    waitpid(child, None)?;
    seized
}

/// Resumes a stopped tracee as if it were not traced. `status` comes from `waitpid`.
pub(crate) fn resume(tracee: Pid, status: i32) {
    let signal = libc::WSTOPSIG(status);
    // These requests fail only if the tracee was killed meanwhile.
    let _ = match status >> 16 {
        0 => request(libc::PTRACE_CONT.into(), tracee, signal),
        // On a job-control stop, leave the tracee stopped until SIGCONT.
        libc::PTRACE_EVENT_STOP if signal != libc::SIGTRAP => request(libc::PTRACE_LISTEN.into(), tracee, 0),
        _ => request(libc::PTRACE_CONT.into(), tracee, 0),
    };
}
