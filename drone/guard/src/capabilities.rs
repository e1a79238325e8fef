//! Drops a backend's capabilities between fork and exec. Every function is async-signal-safe.

use libc::{__user_cap_data_struct as Sets, __user_cap_header_struct as Header, _LINUX_CAPABILITY_VERSION_3};
use nix::errno::Errno;
use nix::sys::prctl::set_no_new_privs;
use std::io;

const CHOWN: u64 = 1;
const DAC_OVERRIDE: u64 = 1 << 1;
/// Allows opening files by handle, regardless of mounts.
const DAC_READ_SEARCH: u64 = 1 << 2;
const FOWNER: u64 = 1 << 3;
const FSETID: u64 = 1 << 4;
const KILL: u64 = 1 << 5;
const SETGID: u64 = 1 << 6;
const SETUID: u64 = 1 << 7;
const SETPCAP: u64 = 1 << 8;
const NET_BIND_SERVICE: u64 = 1 << 10;
const NET_ADMIN: u64 = 1 << 12;
const NET_RAW: u64 = 1 << 13;
const SYS_CHROOT: u64 = 1 << 18;
/// Allows access to the files and memory of other processes.
const SYS_PTRACE: u64 = 1 << 19;
/// Allows unmounting.
const SYS_ADMIN: u64 = 1 << 21;

/// The capabilities that root needs to manage the files, users and processes of its own sandbox.
pub(crate) const KEPT_IN_SANDBOX: u64 =
    CHOWN | DAC_OVERRIDE | FOWNER | FSETID | KILL | SETGID | SETUID | NET_BIND_SERVICE | SYS_CHROOT;
pub(crate) const NONE: u64 = 0;

/// Returns the capability sets of this thread, in two halves of 32 bits.
fn current() -> io::Result<[Sets; 2]> {
    let mut header = Header { version: _LINUX_CAPABILITY_VERSION_3, pid: 0 };
    let mut all = [Sets { effective: 0, permitted: 0, inheritable: 0 }; 2];
    // SAFETY: `header` is valid, and `all` has the two sets that its version requires.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, all.as_mut_ptr()) })?;
    Ok(all)
}

fn reduce_to(kept: u64) -> io::Result<()> {
    let mut all = current()?;
    for (sets, kept) in all.iter_mut().zip([kept as u32, (kept >> 32) as u32]) {
        sets.effective &= kept;
        sets.permitted &= kept;
        sets.inheritable &= kept;
    }
    let mut header = Header { version: _LINUX_CAPABILITY_VERSION_3, pid: 0 };
    // SAFETY: `header` is valid, and `all` has the two sets that its version requires.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, all.as_ptr()) })?;
    Ok(())
}

/// Drops all capabilities except `kept`, and sets `no_new_privs`. Switching users is not enough: if the drone
/// is not root, that keeps its ambient capabilities. Leaves the bounding set alone, since the kernel would
/// otherwise refuse to execute programs with file capabilities, such as `ping`.
pub(crate) fn keep_only(kept: u64) -> io::Result<()> {
    set_no_new_privs()?;
    reduce_to(kept)
}

/// Drops the `withheld` capabilities, for this process and every program that it executes.
fn withhold(withheld: u64) -> io::Result<()> {
    let none: libc::c_ulong = 0;
    for number in (0..u64::BITS).filter(|number| withheld & (1 << number) != 0) {
        // SAFETY: all arguments are integers.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(number), none, none, none) } != 0 {
            // Dropping from the bounding set needs `CAP_SETPCAP`. Without that, use `no_new_privs` to keep
            // executed programs from regaining the capabilities.
            set_no_new_privs()?;
        }
    }
    reduce_to(!withheld)
}

/// Drops the capabilities that could reach a directory hidden by a mount.
pub(crate) fn withhold_for_mounts() -> io::Result<()> {
    withhold(DAC_READ_SEARCH | SYS_PTRACE | SYS_ADMIN)
}

/// Drops `CAP_NET_ADMIN` and `CAP_NET_RAW` if the drone has `CAP_NET_ADMIN` but not `CAP_SETPCAP`, as under
/// its systemd unit. The backends of a full root drone keep both, since they may rely on them.
pub(crate) fn withhold_for_network() -> io::Result<()> {
    let [low, _] = current()?;
    let permitted = u64::from(low.permitted);
    if permitted & NET_ADMIN == 0 || permitted & SETPCAP != 0 {
        return Ok(());
    }
    withhold(NET_ADMIN | NET_RAW)
}
