//! The capabilities that a backend loses between fork and exec. Every function is async-signal-safe.

use nix::errno::Errno;
use nix::sys::prctl::set_no_new_privs;
use std::io;

const CHOWN: u64 = 1;
const DAC_OVERRIDE: u64 = 1 << 1;
/// Opens files by handles, wherever they are mounted.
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
/// Leads to the files and the memory of other processes.
const SYS_PTRACE: u64 = 1 << 19;
/// Undoes mounts.
const SYS_ADMIN: u64 = 1 << 21;

/// What root needs to manage the files, users and processes of its own sandbox.
pub(crate) const OF_SANDBOX: u64 =
    CHOWN | DAC_OVERRIDE | FOWNER | FSETID | KILL | SETGID | SETUID | NET_BIND_SERVICE | SYS_CHROOT;
pub(crate) const NONE: u64 = 0;

/// Version of the layout of [`Header`] and [`Sets`] (`_LINUX_CAPABILITY_VERSION_3`).
const VERSION: u32 = 0x2008_0522;

/// As capget(2) has it.
#[repr(C)]
struct Header {
    version: u32,
    pid: libc::c_int,
}

/// 32 capabilities, a bit for each.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Sets {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

fn current() -> io::Result<[Sets; 2]> {
    let mut header = Header { version: VERSION, pid: 0 };
    let mut all = [Sets::default(); 2];
    // SAFETY: a header, and as many sets as its version has.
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
    let mut header = Header { version: VERSION, pid: 0 };
    // SAFETY: a header, and as many sets as its version has.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, all.as_ptr()) })?;
    Ok(())
}

/// Gives up all others, and the rights that setuid programs and file capabilities give. A change of user
/// alone keeps the ambient capabilities of a drone that is not root. The bounding set stays, or the kernel
/// would refuse to execute programs with file capabilities, such as `ping`.
pub(crate) fn keep_only(kept: u64) -> io::Result<()> {
    set_no_new_privs()?;
    reduce_to(kept)
}

/// Gives these up, for this process and all that it executes.
fn withhold(withheld: u64) -> io::Result<()> {
    let none: libc::c_ulong = 0;
    for number in (0..u64::BITS).filter(|number| withheld & (1 << number) != 0) {
        // SAFETY: integers alone.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(number), none, none, none) } != 0 {
            // It takes `CAP_SETPCAP`. Without it, no program is to give back what is taken below.
            set_no_new_privs()?;
        }
    }
    reduce_to(!withheld)
}

/// Gives up those that lead to a directory that a mount hides.
pub(crate) fn withhold_for_mounts() -> io::Result<()> {
    withhold(DAC_READ_SEARCH | SYS_PTRACE | SYS_ADMIN)
}

/// Gives up those that the drone has for the networks of isolated backends, if it has a selection of
/// capabilities, as in its unit. The backends of an unrestricted root may rely on them, and keep them.
pub(crate) fn withhold_for_network() -> io::Result<()> {
    let [low, _] = current()?;
    let permitted = u64::from(low.permitted);
    if permitted & NET_ADMIN == 0 || permitted & SETPCAP != 0 {
        return Ok(());
    }
    withhold(NET_ADMIN | NET_RAW)
}
