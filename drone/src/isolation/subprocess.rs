//! Runs the firewall's programs, registering them so that the drone does not reap or kill them as orphans.

use crate::inherited::orphans::guards;
use crate::resources::ports::with_port_lock;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

/// Time limit for a firewall command such as `nft`, enforced by `SIGALRM`.
const RUN_SECONDS_MAX: u32 = 30;

/// Runs `command` like [`Command::output`], except that a failed exec is reported as an abort of the child.
pub(super) fn run(command: &mut Command) -> io::Result<Output> {
    // SAFETY: the closure makes only system calls between fork and exec.
    unsafe {
        command.pre_exec(|| {
            // Kill the child if the drone dies, so that it cannot overwrite a restarted drone's rules.
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            libc::alarm(RUN_SECONDS_MAX);
            // Close the pipe on which `spawn` waits for the exec. A hung disk can delay the exec forever, and
            // renewals need the locks that are held during `spawn`.
            libc::syscall(libc::SYS_close_range, libc::STDERR_FILENO + 1, u32::MAX, 0u32);
            Ok(())
        });
    }
    let mut known = guards();
    let child = with_port_lock(|| command.spawn())?;
    let pid = child.id().cast_signed();
    known.insert(pid);
    drop(known);
    let output = child.wait_with_output();
    guards().remove(&pid);
    output
}
