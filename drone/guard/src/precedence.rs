//! Best-effort ways, without cgroups, to prioritise lease renewal and deadline enforcement over the backend.

use nix::fcntl::{OFlag, open};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};
use std::fs;
use std::io::{Read, Write};
use std::sync::OnceLock;

/// A backend's `oom_score_adj`: the OOM killer counts it as if it used another half of all memory.
pub const BACKEND_OOM_SCORE_ADJ: i64 = 500;
/// The time slice to request, in nanoseconds: the kernel's minimum. Since Linux 6.12, a task with a short
/// slice runs sooner after waking. That is no guarantee: only a cgroup or a real-time policy bounds the wait.
const SLICE_NS: u64 = 100_000;
const RESET_ON_FORK: u64 = 1;
const NICE_LOWEST: i32 = 19;

/// Returns true if this module's system calls are safe to make. A seccomp filter such as systemd's
/// `SystemCallFilter=~@resources` would kill the caller, so a child tries them. The result is cached.
pub(crate) fn is_allowed() -> bool {
    static IS_ALLOWED: OnceLock<bool> = OnceLock::new();
    // SAFETY: all arguments are integers.
    *IS_ALLOWED
        .get_or_init(|| unsafe { libc::prctl(libc::PR_GET_SECCOMP, 0, 0, 0, 0) } <= 0 || survives_calls())
}

fn survives_calls() -> bool {
    // SAFETY: the child makes only system calls.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => matches!(waitpid(child, None), Ok(WaitStatus::Exited(..))),
        Ok(ForkResult::Child) => {
            let _ = prctl::set_dumpable(false);
            shorten_slice(0);
            set_nice(0, NICE_LOWEST);
            // SAFETY: `mlock` gets an empty range, and `_exit` runs none of the parent's destructors.
            unsafe {
                libc::mlock(std::ptr::null(), 0);
                libc::_exit(0)
            }
        }
        Err(_) => false,
    }
}

fn shorten_slice(pid: i32) {
    reschedule(pid, |attr| attr.sched_runtime = SLICE_NS);
}

/// Changes the scheduling attributes of `pid`, if it has the default policy.
fn reschedule(pid: i32, change: impl FnOnce(&mut libc::sched_attr)) {
    // SAFETY: the struct consists of integers.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: `attr` is valid for reads and writes, and has the size that is passed.
    unsafe {
        let is_read =
            libc::syscall(libc::SYS_sched_getattr, pid, &raw mut attr, size_of::<libc::sched_attr>(), 0) == 0;
        if is_read && attr.sched_policy == libc::SCHED_OTHER.cast_unsigned() {
            change(&mut attr);
            libc::syscall(libc::SYS_sched_setattr, pid, &raw const attr, 0);
        }
    }
}

fn set_nice(pid: i32, nice: i32) {
    // SAFETY: all arguments are integers.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, pid.cast_unsigned(), nice) };
}

/// Shortens the time slice of `pid`, so that it runs sooner after waking. Later children inherit this.
pub(crate) fn wake_promptly(pid: Pid) {
    if is_allowed() {
        shorten_slice(pid.as_raw());
    }
}

/// Raises `pid`, a process that renews or enforces the lease of `holdfast run`, above the user's command,
/// whose priority is unchanged. With `CAP_SYS_NICE` or `RLIMIT_RTPRIO`, `pid` gets the lowest real-time
/// priority, which its new children and threads do not inherit.
pub fn outweigh_command(pid: Pid) {
    if is_allowed() {
        shorten_slice(pid.as_raw());
        reschedule(pid.as_raw(), |attr| {
            (attr.sched_policy, attr.sched_priority) = (libc::SCHED_RR.cast_unsigned(), 1);
            (attr.sched_flags, attr.sched_runtime) = (RESET_ON_FORK, 0);
        });
    }
}

/// Locks this process's program, libraries, stack and heap in memory, so that memory pressure cannot make it
/// wait for a disk. Without `CAP_IPC_LOCK`, `RLIMIT_MEMLOCK` applies. Returns true if all was locked.
pub fn lock_memory() -> bool {
    let lock = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let (range, rights, name) = (fields.next()?, fields.next()?, fields.nth(3)?);
        if !rights.starts_with('r') || !(name.starts_with('/') || ["[stack]", "[heap]"].contains(&name)) {
            return None;
        }
        let (start, end) = range.split_once('-')?;
        let (start, end) = (usize::from_str_radix(start, 16).ok()?, usize::from_str_radix(end, 16).ok()?);
        // SAFETY: `mlock` does not modify memory.
        Some(unsafe { libc::mlock(std::ptr::without_provenance(start), end - start) } == 0)
    };
    let failures =
        |maps: Vec<u8>| String::from_utf8_lossy(&maps).lines().filter(|it| lock(it) == Some(false)).count();
    is_allowed() && fs::read("/proc/self/maps").is_ok_and(|maps| failures(maps) == 0)
}

/// Gives this process the lowest priority, as a fallback for a backend without a CPU cgroup.
/// Async-signal-safe once [`is_allowed`] has cached its result.
pub(crate) fn yield_cpu() {
    if is_allowed() {
        set_nice(0, NICE_LOWEST);
    }
}

/// Sets `RLIMIT_NPROC` for a backend without a `pids` cgroup. Root is exempt. Async-signal-safe.
pub(crate) fn limit_tasks(tasks_max: u64) {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NPROC) {
        let _ = setrlimit(Resource::RLIMIT_NPROC, soft.min(tasks_max), hard.min(tasks_max));
    }
}

/// Makes the OOM killer prefer this backend to the drone and the guards. Async-signal-safe.
pub(crate) fn raise_oom_score() {
    let flags = OFlag::O_RDWR | OFlag::O_CLOEXEC;
    let Ok(mut file) = open(c"/proc/self/oom_score_adj", flags, Mode::empty()).map(fs::File::from) else {
        return;
    };
    let mut text = [0u8; 8];
    let length = file.read(&mut text).unwrap_or(0);
    let inherited = str::from_utf8(&text[..length]).ok().and_then(|it| it.trim().parse().ok()).unwrap_or(0);
    // Add to the inherited score, since a drone in a Kubernetes pod may have a high one itself.
    let score = (BACKEND_OOM_SCORE_ADJ + i64::max(inherited, 0)).min(1_000);
    if write!(&mut text[..], "{score:<4}").is_ok() {
        let _ = file.write(&text[..4]);
    }
}
