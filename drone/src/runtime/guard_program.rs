//! Finds `holdfast-guard`, the small guard-only binary beside the drone's.
//!
//! Most of the memory of a guard that runs as `holdfast-drone guard` is relocated pages of the large binary.
//! Both binaries get the same arguments and process names, so other drones cannot tell them apart. The
//! drone's own binary is the fallback.

use holdfast_types::Build;
use std::ffi::{CString, c_char};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use tracing::info;

/// The path of this program, which stays valid after an upgrade replaces its file.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";
const NAME: &str = "holdfast-guard";
const WRITE_BY_OTHERS: u32 = 0o022;

/// Timeout of the guard's `--version`. It is short, since a reloading drone renews no lease while it waits.
const VERSION_WAIT_MS: i32 = 2_000;

/// A file's size, the seconds and nanoseconds of its last modification, and its owner, group and mode.
type Stamp = ([i64; 3], [u32; 3]);

static FOUND: OnceLock<GuardProgram> = OnceLock::new();

/// The guard binary, kept open so that an upgrade of the file does not change which guard this drone starts.
pub(crate) struct GuardProgram {
    file: File,
    /// The `/proc/self/fd` path of `file`, which is valid in this process and its forks.
    path: CString,
    /// The file's size, mtime, owner and mode when its version was checked.
    stamp: Stamp,
}

/// Returns a stamp that changes if the file is overwritten or its access changes, but not if it is unlinked.
/// Uses a raw system call, since a preloaded wrapper may take a lock, which a forked child must not do.
fn stamp(file: &File) -> Option<Stamp> {
    // SAFETY: all zeros are a valid `stat`, which the kernel fills for an open descriptor.
    unsafe {
        let mut status: libc::stat = std::mem::zeroed();
        let is_read = libc::syscall(libc::SYS_fstat, file.as_raw_fd(), &raw mut status) == 0;
        is_read.then_some((
            [status.st_size, status.st_mtime, status.st_mtime_nsec],
            [status.st_uid, status.st_gid, status.st_mode],
        ))
    }
}

/// Runs `path --version` and kills it after its first output, so that a hang cannot block the drone.
fn version_of(path: &str) -> io::Result<Vec<u8>> {
    let (mut output, input) = io::pipe()?;
    let mut child = Command::new(path)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(input)
        .stderr(Stdio::null())
        .spawn()?;
    let mut awaited = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer refers to one valid `pollfd`.
    let is_readable = unsafe { libc::poll(&raw mut awaited, 1, VERSION_WAIT_MS) } == 1;
    let mut line = [0; 256];
    let read = if is_readable {
        output.read(&mut line)
    } else {
        Err(io::Error::other("it does not print its version"))
    };
    child.kill()?;
    child.wait()?;
    Ok(line[..read?].to_vec())
}

impl GuardProgram {
    /// Finds the guard binary, and checks its version in a child process. Call once, before the drone locks
    /// its memory (the lock must cover the binary's mapping) and before it starts reaping unknown children.
    pub(crate) fn find() {
        match Self::open() {
            Ok(program) => {
                let _ = FOUND.set(program);
            }
            Err(e) => info!("cannot use {NAME} beside this program, so each guard takes more memory: {e}"),
        }
    }

    pub(super) fn found() -> Option<&'static Self> {
        FOUND.get()
    }

    fn open() -> io::Result<Self> {
        let beside = std::env::current_exe()?.with_file_name(NAME);
        // `O_NONBLOCK` keeps the open from hanging if the path is a FIFO.
        let file =
            File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(beside)?;
        let (its, own) = (file.metadata()?, fs::metadata(OWN_PROGRAM)?);
        // Check who can write the binary, since it runs with the drone's privileges.
        let has_other_writers = (its.uid(), its.gid()) != (own.uid(), own.gid())
            || its.mode() & !own.mode() & WRITE_BY_OTHERS != 0;
        if !its.is_file() || has_other_writers {
            return Err(io::Error::other(
                "it must be a file of the same owner and group, with no more writers",
            ));
        }
        let stamp = stamp(&file).ok_or_else(io::Error::last_os_error)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        // Require the same build, since another would ignore the `Arm` fields that it does not know.
        let version = version_of(&path)?;
        let (version, expected) = (String::from_utf8_lossy(&version), format!("{NAME} {}", Build::current()));
        if version.trim_end() != expected {
            return Err(io::Error::other(format!("it must be {expected:?}, got {:?}", version.trim_end())));
        }
        // Map the guard's binary, so that the drone's memory lock covers it and no kill waits to page it in.
        let (anywhere, bytes) =
            (std::ptr::null_mut(), usize::try_from(its.size()).map_err(io::Error::other)?);
        // SAFETY: this creates a new mapping, which is never read and never removed.
        let mapped =
            unsafe { libc::mmap(anywhere, bytes, libc::PROT_READ, libc::MAP_PRIVATE, file.as_raw_fd(), 0) };
        if mapped == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { file, path: CString::new(path)?, stamp })
    }

    /// The descriptor that a child must keep for [`Self::exec`].
    pub(super) fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Executes the program, using only system calls. Returns if that fails or the file was overwritten.
    ///
    /// # Safety
    ///
    /// `arguments` must be C strings followed by a null pointer.
    pub(super) unsafe fn exec(&self, arguments: &[*const c_char]) {
        if stamp(&self.file) == Some(self.stamp) {
            // SAFETY: `path` is a C string, and the caller vouches for `arguments`.
            unsafe { libc::execv(self.path.as_ptr(), arguments.as_ptr()) };
        }
    }
}
