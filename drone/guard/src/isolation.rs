//! What a backend sees of the file system: everything but the drone's data directory, of which it sees its own working
//! directory alone, at its usual place. So it can neither remove the drone's control files nor connect to a guard.
//!
//! ```text
//!   DATA_DIR (tmpfs, read-only)/backends/<id>/work ──▶ the real one, writable
//! ```
//!
//! This is done in the backend's own mount namespace, between fork and exec, so every step is a system call alone. A backend
//! that runs as root loses the rights with which it could undo its mounts, or go round them through its namespace's init,
//! which has the machine's: see [`WITHHELD`]. The guard also listens to nothing in its backend's PID namespace.

use nix::errno::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Of the file system that hides the data directory: room for the three directories that lead to a working directory.
const HIDING_OPTIONS: &CStr = c"size=64k,nr_inodes=16,mode=0755";
/// `open_tree(2)`: a copy of the mount; closed on exec (`O_CLOEXEC`).
const OPEN_TREE_FLAGS: libc::c_uint = 1 | libc::O_CLOEXEC as libc::c_uint;
/// `move_mount(2)`: the source is the descriptor itself.
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;

/// Capabilities that no backend has: `CAP_DAC_READ_SEARCH`, which opens files by handles wherever they are mounted;
/// `CAP_SYS_PTRACE`, which leads to the files and the memory of other processes; `CAP_SYS_ADMIN`, which undoes mounts.
const WITHHELD: [u32; 3] = [2, 19, 21];
/// Version of the layout of [`CapabilityHeader`] and [`Capabilities`] (`_LINUX_CAPABILITY_VERSION_3`).
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// As capget(2) has it.
#[repr(C)]
struct CapabilityHeader {
    version: u32,
    pid: libc::c_int,
}

/// 32 capabilities, a bit for each.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Capabilities {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// The mounts to make for one backend.
#[derive(Debug)]
pub(super) struct Isolation {
    hidden: CString,
    work: CString,
    /// The directories from `hidden` (not included) down to `work`.
    below: Vec<CString>,
}

impl Isolation {
    /// Hides the directory `hidden` but for `work`, which is below it.
    pub(super) fn new(hidden: &Path, work: &Path) -> io::Result<Self> {
        let text = |path: &Path| CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other);
        let inner = work.strip_prefix(hidden).map_err(io::Error::other)?;
        let mut below = Vec::new();
        let mut path = hidden.to_owned();
        for part in inner.components() {
            path.push(part);
            below.push(text(&path)?);
        }
        Ok(Self { hidden: text(hidden)?, work: text(work)?, below })
    }

    /// Makes the mounts, in a mount namespace of this process's own, and gives up the right to undo them. Async-signal-safe.
    pub(super) fn enter(&self) -> io::Result<()> {
        own_mounts()?;
        mount_proc()?;
        // SAFETY: a valid C string; returns a new descriptor or -1.
        let tree = check(unsafe {
            libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, self.work.as_ptr(), OPEN_TREE_FLAGS)
        })?;
        let hiding = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
        mount(Some(c"holdfast"), &self.hidden, Some(c"tmpfs"), hiding, Some(HIDING_OPTIONS))?;
        for dir in &self.below {
            // SAFETY: a valid C string.
            check(unsafe { libc::mkdir(dir.as_ptr(), 0o755) }.into())?;
        }
        // SAFETY: an open descriptor and valid C strings.
        check(unsafe {
            let (empty, work) = (c"".as_ptr(), self.work.as_ptr());
            libc::syscall(libc::SYS_move_mount, tree, empty, libc::AT_FDCWD, work, MOVE_MOUNT_F_EMPTY_PATH)
        })?;
        mount(None, &self.hidden, None, libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY | hiding, None)?;
        give_up_capabilities()
    }
}

/// Gives up what is [`WITHHELD`], for this process and all that it executes.
fn give_up_capabilities() -> io::Result<()> {
    let (yes, none): (libc::c_ulong, libc::c_ulong) = (1, 0);
    for capability in WITHHELD {
        // SAFETY: integers alone.
        let given_up =
            unsafe { libc::prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(capability), none, none, none) };
        if given_up != 0 {
            // It takes `CAP_SETPCAP`. Without it, no program is to give back what is taken below.
            // SAFETY: integers alone.
            check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, yes, none, none, none) }.into())?;
        }
    }
    let mut header = CapabilityHeader { version: CAPABILITY_VERSION, pid: 0 };
    let mut all = [Capabilities::default(); 2];
    // SAFETY: a header, and as many sets as its version has.
    check(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, all.as_mut_ptr()) })?;
    let [low, _] = &mut all;
    for capability in WITHHELD {
        for set in [&mut low.effective, &mut low.permitted, &mut low.inheritable] {
            *set &= !(1 << capability);
        }
    }
    // SAFETY: as above.
    check(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, all.as_ptr()) }).map(drop)
}

/// Gives this process a mount namespace whose changes stay in it.
fn own_mounts() -> io::Result<()> {
    // SAFETY: a flag alone.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())?;
    mount(None, c"/", None, libc::MS_REC | libc::MS_SLAVE, None)
}

/// Shows the processes of this process's own PID namespace in `/proc`.
fn mount_proc() -> io::Result<()> {
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, None)
}

/// Without isolation: shows a backend its own processes all the same, where that is possible. Async-signal-safe.
pub(super) fn show_own_processes() {
    let _ = own_mounts().and_then(|()| mount_proc());
}

/// Shows the command of `holdfast run` its own processes, where that is possible. Its other mounts still propagate.
pub(super) fn replace_proc() {
    // SAFETY: a flag alone.
    let _ = check(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())
        .and_then(|_| mount(None, c"/proc", None, libc::MS_REC | libc::MS_PRIVATE, None))
        .and_then(|()| mount_proc());
}

/// Changes the working directory. Async-signal-safe.
pub(super) fn change_dir(path: &CStr) -> io::Result<()> {
    // SAFETY: a valid C string.
    check(unsafe { libc::chdir(path.as_ptr()) }.into()).map(drop)
}

fn mount(
    source: Option<&CStr>,
    target: &CStr,
    kind: Option<&CStr>,
    flags: libc::c_ulong,
    options: Option<&CStr>,
) -> io::Result<()> {
    let pointer = |text: Option<&CStr>| text.map_or(std::ptr::null(), CStr::as_ptr);
    // SAFETY: valid C strings or null.
    let rc = unsafe {
        libc::mount(pointer(source), target.as_ptr(), pointer(kind), flags, pointer(options).cast())
    };
    check(rc.into()).map(drop)
}

fn check(rc: libc::c_long) -> io::Result<libc::c_long> {
    if rc < 0 { Err(Errno::last().into()) } else { Ok(rc) }
}

/// Whether backends can be kept from the drone's files below `data_dir`: tries it, in a process that ends at once. `shown` is
/// any directory below it. Nothing is written, since the disk may be full.
pub fn probe(data_dir: &Path, shown: &Path) -> io::Result<()> {
    let isolation = Isolation::new(data_dir, shown)?;
    let mut command = Command::new("/proc/self/exe");
    // A guard without anything to do.
    command.arg(crate::GUARD_ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null());
    // SAFETY: only async-signal-safe calls between fork and exec.
    unsafe {
        command.pre_exec(move || {
            check(libc::unshare(libc::CLONE_NEWPID).into())?;
            isolation.enter()
        });
    }
    command.spawn().and_then(|mut child| child.wait()).map(drop)
}
