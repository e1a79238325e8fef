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

use crate::capabilities;
use crate::start_error::SetupStage;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, umask};
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// The options of the tmpfs that hides a directory. It only has to hold the backend's mount points.
const HIDING_OPTIONS: &CStr = c"size=64k,nr_inodes=1024,mode=0755";
const HIDING_FLAGS: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
/// Flags for `open_tree(2)`: clone the mount at a descriptor, and close on exec.
const OPEN_TREE_FLAGS: libc::c_uint = 1 | (libc::O_CLOEXEC | libc::AT_EMPTY_PATH) as libc::c_uint;
/// Flag for `move_mount(2)`: the source is the descriptor itself.
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;

#[derive(Debug)]
pub(super) struct Isolation {
    data_dir: CString,
    work: VisibleDir,
    /// The parent of all backends' mounts, which gets hidden. `None` if absent or inside the data directory.
    mount_base: Option<CString>,
    mount: Option<VisibleDir>,
    socket_dir: Option<VisibleDir>,
    /// A second mount of the key's files, at the path that is the same on every drone.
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
    fn detach(&self) -> io::Result<libc::c_long> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut directory = open(self.hidden.as_c_str(), flags, Mode::empty())?;
        for name in &self.names {
            directory = openat(&directory, name.as_c_str(), flags | OFlag::O_NOFOLLOW, Mode::empty())?;
        }
        // SAFETY: the descriptor is open, and the C string is valid.
        check(unsafe {
            libc::syscall(libc::SYS_open_tree, directory.as_raw_fd(), c"".as_ptr(), OPEN_TREE_FLAGS)
        })
    }

    /// Mounts `tree`, the clone from [`Self::detach`], at this directory's path. Hide the original first.
    fn attach(&self, tree: libc::c_long) -> io::Result<()> {
        let mut target = c"";
        for path in &self.paths {
            match nix::unistd::mkdir(path.as_c_str(), Mode::from_bits_truncate(0o755)) {
                Ok(()) | Err(Errno::EEXIST) => target = path,
                Err(e) => return Err(e.into()),
            }
        }
        // SAFETY: the descriptor is open, and the C strings are valid.
        check(unsafe {
            let empty = c"".as_ptr();
            let target = target.as_ptr();
            libc::syscall(libc::SYS_move_mount, tree, empty, libc::AT_FDCWD, target, MOVE_MOUNT_F_EMPTY_PATH)
        })
        .map(drop)
    }
}

impl Isolation {
    /// Hides `data_dir` except for `work`, and `base` except for `mount`. `base` must not contain `data_dir`.
    /// `files` is below `data_dir` and replaces `mount`. A `socket_dir` below `data_dir` is shown read-only.
    pub(super) fn new(
        data_dir: &Path,
        work: &Path,
        base: Option<&Path>,
        mount: Option<&Path>,
        files: Option<&Path>,
        socket_dir: Option<&Path>,
    ) -> io::Result<Self> {
        let own = files.map(|files| (data_dir, files)).or(base.zip(mount));
        let socket_dir = socket_dir.filter(|dir| dir.starts_with(data_dir));
        Ok(Self {
            data_dir: text(data_dir)?,
            work: VisibleDir::new(data_dir, work)?,
            mount_base: base.filter(|base| !base.starts_with(data_dir)).map(text).transpose()?,
            mount: own.map(|(hidden, own)| VisibleDir::new(hidden, own)).transpose()?,
            socket_dir: socket_dir.map(|dir| VisibleDir::new(data_dir, dir)).transpose()?,
            files_again: None,
            code: None,
        })
    }

    /// Adds a second mount of `files`, which is below `data_dir`, at the path `at`.
    pub(super) fn with_files_at(self, data_dir: &Path, files: &Path, at: &Path) -> io::Result<Self> {
        let shown = VisibleDir { paths: vec![text(at)?], ..VisibleDir::new(data_dir, files)? };
        Ok(Self { files_again: Some(shown), ..self })
    }

    /// Adds a read-only mount of `code`, which is below `data_dir`, at the path `at`.
    pub(super) fn with_code(self, data_dir: &Path, code: &Path, at: &Path) -> io::Result<Self> {
        let shown = VisibleDir { paths: paths_to(at)?, ..VisibleDir::new(data_dir, code)? };
        Ok(Self { code: Some(shown), ..self })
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
        self.work.attach(work)?;
        let others = [
            self.mount.as_ref().zip(own_mount),
            self.socket_dir.as_ref().zip(socket_dir),
            self.files_again.as_ref().zip(files_again),
            self.code.as_ref().zip(code),
        ];
        for (shown, tree) in others.into_iter().flatten() {
            shown.attach(tree)?;
        }
        umask(mask);
        if let Some(code) = self.code.as_ref().and_then(|shown| shown.paths.last()) {
            let flags = libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV;
            mount(None, code, None, libc::MS_REMOUNT | libc::MS_BIND | flags, None)?;
        }
        let socket_path =
            self.socket_dir.as_ref().and_then(|shown| shown.paths.last()).map(CString::as_c_str);
        for read_only in base.into_iter().chain(socket_path).chain([self.data_dir.as_c_str()]) {
            mount(
                None,
                read_only,
                None,
                libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY | HIDING_FLAGS,
                None,
            )?;
        }
        // Leave the drone's working directory: it may be hidden, and `/proc/self/cwd` would expose it.
        change_dir(c"/")?;
        capabilities::withhold_for_mounts()
    }
}

/// Moves this process into a new mount namespace whose changes do not propagate to the host.
pub(super) fn unshare_mounts() -> io::Result<()> {
    // SAFETY: `unshare` takes only flags.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())?;
    mount(None, c"/", None, libc::MS_REC | libc::MS_SLAVE, None)
}

/// Mounts a `/proc` for this process's PID namespace.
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
    // SAFETY: `unshare` takes only flags.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())
        .and_then(|_| mount(None, c"/proc", None, libc::MS_REC | libc::MS_PRIVATE, None))
        .and_then(|()| mount_proc())
}

/// Gives this process a host name of its own. Async-signal-safe.
pub(super) fn set_host_name(name: &str) -> io::Result<()> {
    // SAFETY: `unshare` takes only flags, and `name` is valid for its length.
    unsafe {
        check(libc::unshare(libc::CLONE_NEWUTS).into())?;
        check(libc::sethostname(name.as_ptr().cast(), name.len()).into()).map(drop)
    }
}

/// Changes the working directory. Async-signal-safe.
pub(super) fn change_dir(path: &CStr) -> io::Result<()> {
    // SAFETY: `path` is a valid C string.
    check(unsafe { libc::chdir(path.as_ptr()) }.into()).map(drop)
}

pub(super) fn mount(
    source: Option<&CStr>,
    target: &CStr,
    kind: Option<&CStr>,
    flags: libc::c_ulong,
    options: Option<&CStr>,
) -> io::Result<()> {
    let pointer = |text: Option<&CStr>| text.map_or(std::ptr::null(), CStr::as_ptr);
    // SAFETY: each pointer is a valid C string or null.
    let rc = unsafe {
        libc::mount(pointer(source), target.as_ptr(), pointer(kind), flags, pointer(options).cast())
    };
    check(rc.into()).map(drop)
}

fn check(rc: libc::c_long) -> io::Result<libc::c_long> {
    if rc < 0 { Err(Errno::last().into()) } else { Ok(rc) }
}

/// Tests in a child process whether `data_dir` can be hidden from backends. `shown` is any directory below
/// it. Writes nothing, since the disk may be full.
pub fn probe(data_dir: &Path, shown: &Path) -> io::Result<()> {
    let isolation = Isolation::new(data_dir, shown, None, None, None, None)?;
    try_in_child(move || {
        // SAFETY: `unshare` takes only flags.
        check(unsafe { libc::unshare(libc::CLONE_NEWPID) }.into())?;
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
