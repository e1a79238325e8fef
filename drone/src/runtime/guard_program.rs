//! Finds `holdfast-guard`, a small program beside the drone's that holds only the guard.
//!
//! The loader relocates a whole program in each process that runs it, and those pages are most of the memory of a guard that runs
//! as `holdfast-drone guard`. Both programs get the same arguments and show the same names, so other drones cannot tell them
//! apart. The drone's own program serves whenever the small one cannot.

use holdfast_types::Build;
use std::ffi::{CString, c_char};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use tracing::info;

/// This program, also after its file was replaced by an upgrade.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";
const NAME: &str = "holdfast-guard";
/// The bits of a file's mode that let its group and others write it.
const WRITE_BY_OTHERS: u32 = 0o022;

/// How long it may take to print its version. After a reload, the backends' leases run down meanwhile.
const VERSION_WAIT_MS: i32 = 2_000;

/// A file's size, the seconds and nanoseconds of its last modification, and its owner, group and mode.
type Stamp = ([i64; 3], [u32; 3]);

static FOUND: OnceLock<GuardProgram> = OnceLock::new();

/// The small program, kept open so that an upgrade of the file does not change what this drone starts.
pub(crate) struct GuardProgram {
    file: File,
    /// Leads to `file` in this process and its forks.
    path: CString,
    /// As of the check of its version.
    stamp: Stamp,
}

/// Changes when a file is overwritten in place or given to others, but not when it is removed. It makes the system call itself: a wrapper of a
/// preloaded library may take a lock, which a forked child must not.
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

/// Reads the program's first output and kills it, so that one that hangs does not hold up the drone.
fn version_of(path: &str) -> io::Result<Vec<u8>> {
    let (mut output, input) = io::pipe()?;
    let mut child = Command::new(path)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(input)
        .stderr(Stdio::null())
        .spawn()?;
    let mut awaited = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: one valid `pollfd`.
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
    /// Looks for it. Call it once, before the drone locks its mappings in memory and before it reaps orphans.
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
        // To open a named pipe would block.
        let file =
            File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(beside)?;
        let (its, own) = (file.metadata()?, fs::metadata(OWN_PROGRAM)?);
        // It runs with the drone's rights, and the directory may be one that others can write.
        let has_other_writers = (its.uid(), its.gid()) != (own.uid(), own.gid())
            || its.mode() & !own.mode() & WRITE_BY_OTHERS != 0;
        if !its.is_file() || has_other_writers {
            return Err(io::Error::other(
                "it must be a file of the same owner and group, with no more writers",
            ));
        }
        let stamp = stamp(&file).ok_or_else(io::Error::last_os_error)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        // A guard of another build would ignore the fields of `Arm` that it does not know.
        let version = version_of(&path)?;
        let (version, expected) = (String::from_utf8_lossy(&version), format!("{NAME} {}", Build::current()));
        if version.trim_end() != expected {
            return Err(io::Error::other(format!("it must be {expected:?}, got {:?}", version.trim_end())));
        }
        // The drone locks the mapping, so that no guard has to page in the code that kills its backend.
        let (anywhere, bytes) =
            (std::ptr::null_mut(), usize::try_from(its.size()).map_err(io::Error::other)?);
        // SAFETY: a new mapping, which is never read and never removed.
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

    /// Executes the program, by system calls only. Returns if that fails or the file was overwritten.
    ///
    /// # Safety
    ///
    /// `arguments` must be C strings and a null pointer.
    pub(super) unsafe fn exec(&self, arguments: &[*const c_char]) {
        if stamp(&self.file) == Some(self.stamp) {
            // SAFETY: a C string, and the caller's arguments.
            unsafe { libc::execv(self.path.as_ptr(), arguments.as_ptr()) };
        }
    }
}
