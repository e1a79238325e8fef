//! A disk that completes no write for a while.
//!
//! Each write to an image takes that file's lock. A thread holds the lock, in a write from memory whose page
//! fault is never served. Unlike a frozen file system, this ends by itself if the test is killed.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::thread;

const UFFDIO_API: libc::Ioctl = 0xC018_AA3F;
const UFFD_API: u64 = 0xAA;
const UFFDIO_REGISTER: libc::Ioctl = 0xC020_AA00;
const MODE_MISSING: u64 = 1;
/// A multiple of every page size.
const REGION_BYTES: usize = 64 << 10;

/// The disk goes on when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct DiskStall {
    _faults: File,
}

impl DiskStall {
    /// Returns once the stall has begun. Fails where the kernel has no `userfaultfd`.
    pub(super) fn begin(image: File) -> io::Result<Self> {
        // SAFETY: a system call without pointers.
        let fd = unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let mut faults = unsafe { File::from_raw_fd(fd as i32) };
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: the kernel chooses the address. The region is never unmapped.
        let region = unsafe { libc::mmap(std::ptr::null_mut(), REGION_BYTES, libc::PROT_READ, flags, -1, 0) };
        let address = region as usize;
        let mut api = [UFFD_API, 0, 0];
        let mut range = [address as u64, REGION_BYTES as u64, MODE_MISSING, 0];
        // SAFETY: the descriptor is open, and the arrays have the layouts of `uffdio_api` and
        // `uffdio_register`.
        let is_registered = region != libc::MAP_FAILED
            && unsafe {
                libc::ioctl(faults.as_raw_fd(), UFFDIO_API, api.as_mut_ptr()) == 0
                    && libc::ioctl(faults.as_raw_fd(), UFFDIO_REGISTER, range.as_mut_ptr()) == 0
            };
        if !is_registered {
            return Err(io::Error::last_os_error());
        }
        let end = image.metadata()?.len().cast_signed();
        // SAFETY: the descriptor is open and the byte is mapped. It goes behind the end of the file system.
        thread::spawn(move || unsafe {
            libc::pwrite(image.as_raw_fd(), address as *const libc::c_void, 1, end)
        });
        // This is the message about the fault.
        faults.read_exact(&mut [0; 32])?;
        Ok(Self { _faults: faults })
    }
}
