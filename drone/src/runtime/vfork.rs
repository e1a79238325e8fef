//! Starts a program without copying the drone's memory, and without waiting for the disk.
//!
//! A fork copies the drone's page tables and then each page that the drone writes, so its cost grows with the
//! number of backends. `posix_spawn` shares memory but blocks until the exec, which a hung disk can delay
//! forever while the caller holds locks that renewals need. Here a dedicated thread waits for the exec, and
//! the caller continues as soon as the child has closed the drone's descriptors.

use nix::sched::{CloneFlags, clone};
use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread::{self, Thread};

const STACK_BYTES: usize = 128 * 1024;
const FIRST_OTHER: RawFd = libc::STDERR_FILENO + 1;

/// Passes the child's pid or error to the caller without a lock, since the child can be killed at any point.
struct SpawnResult {
    /// The child's pid or a negated errno, and 0 until either is known.
    value: AtomicI32,
    caller: Thread,
}

impl SpawnResult {
    fn set(&self, result: nix::Result<Pid>) {
        self.value.store(result.map_or_else(|errno| -(errno as i32), Pid::as_raw), Ordering::Release);
        self.caller.unpark();
    }

    fn wait(&self) -> io::Result<i32> {
        loop {
            match self.value.load(Ordering::Acquire) {
                0 => thread::park(),
                pid @ 1.. => return Ok(pid),
                errno => return Err(io::Error::from_raw_os_error(-errno)),
            }
        }
    }
}

/// Runs `exec` in a new process, and returns its id. The process exits with 1 if `exec` returns.
///
/// The child has `streams` as its standard descriptors, `kept` as its only other descriptor, and all signals
/// blocked. It leads a process group, so that Ctrl-C at the drone's terminal does not reach it.
///
/// # Safety
///
/// `exec` shares this process's memory. It must not allocate, take a lock or panic.
pub(super) unsafe fn spawn(
    streams: [OwnedFd; 3],
    kept: Option<RawFd>,
    exec: impl Fn() + Send + 'static,
) -> io::Result<i32> {
    let numbers = streams.each_ref().map(AsRawFd::as_raw_fd);
    let result = Arc::new(SpawnResult { value: AtomicI32::new(0), caller: thread::current() });
    let shared = Arc::clone(&result);
    thread::Builder::new().name("spawn".to_owned()).spawn(move || {
        let child = Box::new(|| -> isize {
            // SAFETY: the child has its own copies of the descriptors, and drops nothing that owns one.
            unsafe {
                let has_streams = numbers.into_iter().zip(0..).all(|(from, to)| libc::dup2(from, to) == to);
                if has_streams && libc::setpgid(0, 0) == 0 {
                    if close_others(kept) {
                        shared.set(Ok(Pid::this()));
                    }
                    exec();
                }
                libc::_exit(libc::EXIT_FAILURE)
            }
        });
        let mut stack = vec![0; STACK_BYTES];
        let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK;
        // Block all signals, so that the child cannot run the drone's handlers.
        let blocked = SigSet::all().thread_block();
        // SAFETY: this thread is suspended for as long as the child uses its closure, `stack` and `errno`.
        shared.set(blocked.and_then(|()| unsafe { clone(child, &mut stack, flags, Some(libc::SIGCHLD)) }));
    })?;
    result.wait()
}

/// Closes all descriptors but the standard ones and `kept`. Returns false before Linux 5.9.
///
/// # Safety
///
/// The caller must not use any of the closed descriptors afterwards.
unsafe fn close_others(kept: Option<RawFd>) -> bool {
    let kept = kept.unwrap_or(libc::STDERR_FILENO);
    // SAFETY: the calls take only integers. The first fails without effect if its range is empty.
    unsafe {
        libc::syscall(libc::SYS_close_range, FIRST_OTHER, kept - 1, 0u32);
        libc::syscall(libc::SYS_close_range, kept + 1, u32::MAX, 0u32) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::ports::with_port_lock;
    use nix::sys::wait::{WaitStatus, waitpid};
    use std::fs::{self, File};

    #[test]
    fn a_child_shares_the_memory_and_has_only_its_own_descriptors_before_its_exec() {
        static GROUP: AtomicI32 = AtomicI32::new(0);
        let null = || OwnedFd::from(File::open("/dev/null").unwrap());
        let (input, release) = io::pipe().unwrap();
        let kept = null();
        let streams = [input.into(), null(), null()];
        // SAFETY: a read into one valid byte.
        let hang = || unsafe {
            let mut byte = 0u8;
            libc::read(libc::STDIN_FILENO, (&raw mut byte).cast(), 1);
            GROUP.store(libc::getpgrp(), Ordering::SeqCst);
        };
        // SAFETY: the closure makes only system calls and an atomic store.
        let pid = with_port_lock(|| unsafe { spawn(streams, Some(kept.as_raw_fd()), hang) }).unwrap();

        let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        let open: Vec<RawFd> =
            entries.map(|entry| entry.unwrap().file_name().to_str().unwrap().parse().unwrap()).collect();
        assert_eq!(open, [0, 1, 2, kept.as_raw_fd()]);
        drop(release);
        let child = Pid::from_raw(pid);
        assert_eq!(waitpid(child, None), Ok(WaitStatus::Exited(child, 1)));
        assert_eq!(GROUP.load(Ordering::SeqCst), pid);
    }
}
