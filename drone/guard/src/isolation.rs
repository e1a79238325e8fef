//! Hides the drone's data directory and mount base from a backend, except for the backend's own directories,
//! which keep their paths. The backend can thus not remove control files, connect to a guard, or read other
//! keys' files. The base is hidden only if the drone names it in [`crate::Arm::mount_base`].
//!
//! ```text
//!   DATA_DIR (tmpfs, read-only)/backends/<id>/work ──▶ the real one, writable
//!                              /backends/<id>/api  ──▶ the real one, read-only
//!                              /files/…/data       ──▶ the real one, writable
//!   Arm::files_at                                   ──▶ the same again
//!   Arm::code_at                                    ──▶ its template's code, read-only
//!   MOUNT_BASE (tmpfs, read-only)/<its mount>      ──▶ the real one, writable
//! ```
//!
//! This runs in the backend's mount namespace between fork and exec, so it makes only system calls. A root
//! backend loses the [`capabilities`] with which it could undo the mounts, or bypass them through its init,
//! which has the host's mounts. The guard also accepts no connection from the backend's PID namespace.

use crate::start_error::SetupStage;
use crate::{Arm, capabilities};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// The options of the tmpfs that hides a directory. It only has to hold the backend's mount points.
const HIDING_OPTIONS: &CStr = c"size=64k,nr_inodes=1024,mode=0755";
const HIDING_FLAGS: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;

#[derive(Debug)]
pub(super) struct Isolation {
    data_dir: CString,
    work: VisibleDir,
    /// The parent of all backends' mounts, which gets hidden. `None` if absent or inside the data directory.
    mount_base: Option<CString>,
    mount: Option<VisibleDir>,
    socket_dir: Option<VisibleDir>,
    /// A second mount of the key's files, at `Arm::files_at`, a path that is the same on every drone.
    files_again: Option<VisibleDir>,
    code: Option<VisibleDir>,
}

/// A directory that stays visible below a hidden one.
#[derive(Debug)]
struct VisibleDir {
    hidden: CString,
    /// The path components from `hidden` to the directory.
    names: Vec<CString>,
    /// The mount point and each of its ancestors, outermost first.
    paths: Vec<CString>,
}

fn text(path: impl AsRef<Path>) -> io::Result<CString> {
    CString::new(path.as_ref().as_os_str().as_bytes()).map_err(io::Error::other)
}

fn paths_to(path: &Path) -> io::Result<Vec<CString>> {
    let mut paths = path.ancestors().map(text).collect::<io::Result<Vec<_>>>()?;
    paths.reverse();
    Ok(paths)
}

impl VisibleDir {
    fn new(hidden: &Path, path: &Path) -> io::Result<Self> {
        let names = path.strip_prefix(hidden).map_err(io::Error::other)?.iter().map(text);
        Ok(Self { hidden: text(hidden)?, names: names.collect::<io::Result<_>>()?, paths: paths_to(path)? })
    }

    /// Clones the directory's mount. Follows no link: since the drone checked the path, another backend may
    /// have replaced a component by a link to anywhere.
    fn detach(&self) -> io::Result<(&Self, OwnedFd)> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut directory = open(self.hidden.as_c_str(), flags, Mode::empty())?;
        for name in &self.names {
            directory = openat(&directory, name.as_c_str(), flags | OFlag::O_NOFOLLOW, Mode::empty())?;
        }
        Ok((self, open_tree(directory, c"", 0)?))
    }

    /// Mounts `tree`, the clone from [`Self::detach`], at this directory's path. Hide the original first.
    fn attach(&self, tree: OwnedFd) -> io::Result<()> {
        let mut target = c"";
        for path in &self.paths {
            match nix::unistd::mkdir(path.as_c_str(), Mode::from_bits_truncate(0o755)) {
                Ok(()) | Err(Errno::EEXIST) => target = path,
                Err(e) => return Err(e.into()),
            }
        }
        Ok(move_mount(tree, target)?)
    }
}

impl Isolation {
    /// Plans the mounts that hide `data_dir` and [`Arm::mount_base`], which must not contain `data_dir`. The
    /// backend still sees `work` and the other directories that `arm` names.
    pub(super) fn new(data_dir: &Path, work: &Path, arm: &Arm) -> io::Result<Self> {
        let [base, mount, files, socket_dir] =
            [&arm.mount_base, &arm.mount, &arm.files, &arm.socket_dir].map(Option::as_deref);
        let own = files.map(|files| (data_dir, files)).or(base.zip(mount));
        let socket_dir = socket_dir.filter(|dir| dir.starts_with(data_dir));
        let show_code = |(code, at): (&Path, &Path)| -> io::Result<VisibleDir> {
            Ok(VisibleDir { paths: paths_to(at)?, ..VisibleDir::new(data_dir, code)? })
        };
        let show_files = |(files, at): (&Path, &Path)| -> io::Result<VisibleDir> {
            Ok(VisibleDir { paths: vec![text(at)?], ..VisibleDir::new(data_dir, files)? })
        };
        Ok(Self {
            data_dir: text(data_dir)?,
            work: VisibleDir::new(data_dir, work)?,
            mount_base: base.filter(|base| !base.starts_with(data_dir)).map(text).transpose()?,
            mount: own.map(|(hidden, own)| VisibleDir::new(hidden, own)).transpose()?,
            socket_dir: socket_dir.map(|dir| VisibleDir::new(data_dir, dir)).transpose()?,
            code: arm.code_mount().map(show_code).transpose()?,
            files_again: files.zip(arm.files_at.as_deref()).map(show_files).transpose()?,
        })
    }

    /// Sets up the backend's mounts in a new namespace, and drops the right to undo them. Async-signal-safe.
    pub(super) fn enter(&self) -> io::Result<()> {
        unshare_mounts()?;
        mount_proc()?;
        let work = self.work.detach()?;
        let socket_dir = self.socket_dir.as_ref().map(VisibleDir::detach).transpose()?;
        let files_again = self.files_again.as_ref().map(VisibleDir::detach).transpose()?;
        let code = self.code.as_ref().map(VisibleDir::detach).transpose()?;
        let own_mount = self.mount.as_ref().map(VisibleDir::detach);
        let own_mount = SetupStage::MountBase.mark(own_mount.transpose())?;
        let hide = |path| mount(Some(c"holdfast"), path, Some(c"tmpfs"), HIDING_FLAGS, Some(HIDING_OPTIONS));
        hide(&self.data_dir)?;
        let base = self.mount_base.as_deref();
        SetupStage::MountBase.mark(base.map(hide).transpose())?;
        // Clear the umask, so that any user can traverse the new directories.
        let mask = umask(Mode::empty());
        for (shown, tree) in [Some(work), own_mount, socket_dir, files_again, code].into_iter().flatten() {
            shown.attach(tree)?;
        }
        umask(mask);
        if let Some(code) = self.code.as_ref().and_then(|shown| shown.paths.last()) {
            let flags = libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV;
            mount(None, code, None, libc::MS_REMOUNT | libc::MS_BIND | flags, None)?;
        }
        let socket_path =
            self.socket_dir.as_ref().and_then(|shown| shown.paths.last()).map(CString::as_c_str);
        let flags = libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY | HIDING_FLAGS;
        for read_only in base.into_iter().chain(socket_path).chain([self.data_dir.as_c_str()]) {
            mount(None, read_only, None, flags, None)?;
        }
        // Leave the drone's working directory: it may be hidden, and `/proc/self/cwd` would expose it.
        change_dir(c"/")?;
        capabilities::withhold_for_mounts()
    }
}

/// Moves this process into a new mount namespace whose changes do not propagate to the host.
pub(super) fn unshare_mounts() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None, c"/", None, libc::MS_REC | libc::MS_SLAVE, None)
}

pub(super) fn mount_proc() -> io::Result<()> {
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, None)
}

/// Gives an unisolated backend its own `/proc`, if possible. Async-signal-safe.
pub(super) fn mount_own_proc() {
    let _ = unshare_mounts().and_then(|()| mount_proc());
}

/// Gives the command of `holdfast run` its own `/proc`. Its other mounts still propagate.
pub(super) fn replace_proc() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None, c"/proc", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
    mount_proc()
}

/// Gives this process a host name of its own. Async-signal-safe.
pub(super) fn set_host_name(name: &str) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWUTS)?;
    Ok(nix::unistd::sethostname(name)?)
}

/// Changes the working directory. Async-signal-safe.
pub(super) fn change_dir(path: &CStr) -> io::Result<()> {
    Ok(nix::unistd::chdir(path)?)
}

pub(super) fn mount(
    source: Option<&CStr>,
    target: &CStr,
    kind: Option<&CStr>,
    flags: libc::c_ulong,
    options: Option<&CStr>,
) -> io::Result<()> {
    Ok(nix::mount::mount(source, target, kind, MsFlags::from_bits_retain(flags), options)?)
}

/// Returns a detached clone of the mount at `path` in `dir`, or at `dir` if `path` is empty.
pub(super) fn open_tree(dir: impl AsFd, path: &CStr, flags: libc::c_int) -> nix::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | (flags | libc::O_CLOEXEC | libc::AT_EMPTY_PATH).cast_unsigned();
    // SAFETY: the descriptor is open, and the C string is valid.
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, dir.as_fd().as_raw_fd(), path.as_ptr(), flags) };
    let fd = Errno::result(fd)? as RawFd;
    // SAFETY: the descriptor is new, and no one else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

pub(super) fn move_mount(tree: OwnedFd, target: &CStr) -> nix::Result<()> {
    let fd = tree.as_raw_fd();
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
    // SAFETY: the descriptor is open, and the C strings are valid.
    let moved = unsafe {
        libc::syscall(libc::SYS_move_mount, fd, c"".as_ptr(), libc::AT_FDCWD, target.as_ptr(), flags)
    };
    Errno::result(moved).map(drop)
}

/// Tests in a child process whether `data_dir` can be hidden from backends. `shown` is any directory below
/// it. Writes nothing, since the disk may be full.
pub fn probe(data_dir: &Path, shown: &Path) -> io::Result<()> {
    let isolation = Isolation::new(data_dir, shown, &Arm::default())?;
    try_in_child(move || {
        unshare(CloneFlags::CLONE_NEWPID)?;
        isolation.enter()
    })
    .map(drop)
}

/// Tests in a child process whether [`crate::Arm::host_name`] can be set.
pub fn probe_host_name() -> io::Result<()> {
    match try_in_child(|| set_host_name("localhost"))?.signal() {
        Some(_) => Err(io::Error::other("a seccomp filter forbids it")),
        None => Ok(()),
    }
}

/// Runs `step`, which must be async-signal-safe, in a child between fork and exec.
pub(super) fn try_in_child(
    step: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
) -> io::Result<ExitStatus> {
    let mut command = Command::new("/proc/self/exe");
    // Exec a guard, which exits at once because its stdin is closed.
    command.arg(crate::GUARD_ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null());
    // SAFETY: `step` makes only async-signal-safe calls.
    unsafe { command.pre_exec(step) };
    command.spawn()?.wait()
}
