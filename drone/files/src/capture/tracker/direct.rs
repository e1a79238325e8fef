//! Waits for a file's `O_DIRECT` writes, which set its timestamps when they begin and may land much later.
//!
//! Linux has no call for this: `fsync` ignores writes in flight, and `fallocate` and `ftruncate` set the
//! file's times. However, two ioctls on a pair of files lock both and wait for their direct I/O
//! (`inode_dio_wait`) before they touch any block. The second file is prepared so that they do nothing:
//!
//! | on | the call | the other file | the result |
//! | --- | --- | --- | --- |
//! | ext4 | exchange blocks | has none | nothing was exchanged |
//! | XFS | share equal blocks | has another first byte | the files differ |
//!
//! Only these results count as success. `EINVAL` would prove nothing, since kernels differ in whether they
//! validate arguments before or after the wait.
//!
//! A write holds the file's lock from before it moves the stamp until it counts as in flight. So after the
//! wait, each write has either landed or will still move the stamp, like one that is queued in an io_uring.
//! Btrfs is left out because not all of its versions keep the lock for that long.

use super::stamp::Stamp;
use rustix::fs::{Mode, OFlags};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

const EXT4: u32 = 0xEF53;
const XFS: u32 = 0x5846_5342;
/// The size limit of the scratch file. XFS deduplicates only whole blocks or files, and no block is larger.
const SCRATCH_BYTES_MAX: u64 = 64 << 10;

#[derive(Default)]
pub(super) struct DirectWrites {
    /// The error of the last wait for a large file's direct writes, if it failed.
    pub failure: Cell<Option<ErrorKind>>,
}

impl DirectWrites {
    /// Waits until every write that has already changed the file's timestamp has stored its data, or fails if
    /// that cannot be ensured. `dir` is the tracked directory. New writes to the file block meanwhile.
    pub fn wait(&self, file: &File, dir: &Path) -> io::Result<()> {
        // Don't retry an unsupported call: ext4 logs an error for each attempt.
        if self.failure.get() == Some(ErrorKind::Unsupported) {
            return Err(ErrorKind::Unsupported.into());
        }
        let stamp = Stamp::of(&rustix::fs::fstat(file)?).ok_or(ErrorKind::InvalidInput)?;
        let len = stamp.node.size.min(SCRATCH_BYTES_MAX);
        // Don't wait on a just-written executable: the ext4 wait opens it for writing, so an exec would fail.
        let is_new_program = stamp.node.mode & 0o111 != 0 && !stamp.is_past();
        let result = match rustix::fs::fstatfs(file)?.f_type as u32 {
            // An empty file needs no wait: a late write changes its size, so it is noticed anyway.
            EXT4 | XFS if len == 0 => Ok(()),
            EXT4 if is_new_program => Err(ErrorKind::ExecutableFileBusy.into()),
            EXT4 => exchange_no_blocks(file, &scratch_beside(dir, len)?),
            XFS => share_no_blocks(file, &scratch_beside(dir, len)?, len),
            _ => Err(ErrorKind::Unsupported.into()),
        };
        // Record the result only for a file of at least `SCRATCH_BYTES_MAX`. The wait can fail for a smaller
        // file just because its data is stored inside the inode.
        if len == SCRATCH_BYTES_MAX {
            self.failure.set(result.as_ref().err().map(io::Error::kind));
        }
        result
    }
}

/// Creates an unnamed sparse file beside `dir`. Inside `dir` it would raise inotify events.
fn scratch_beside(dir: &Path, len: u64) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let scratch = File::from(rustix::fs::open(dir.parent().unwrap_or(dir), flags, Mode::empty())?);
    scratch.set_len(len)?;
    Ok(scratch)
}

/// The kernel's `struct move_extent`.
#[repr(C)]
#[derive(Default)]
struct MoveExtent {
    reserved: u32,
    donor_fd: i32,
    start: u64,
    donor_start: u64,
    blocks: u64,
    moved_blocks: u64,
}

/// Waits for `file`'s direct writes with ext4's block exchange ioctl. `scratch` has no blocks, so none move.
fn exchange_no_blocks(file: &File, scratch: &File) -> io::Result<()> {
    const EXT4_IOC_MOVE_EXT: u32 = 0xC028_660F;
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let donor = rustix::fs::open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty())?;
    let mut request = MoveExtent { donor_fd: donor.as_raw_fd(), blocks: 1, ..MoveExtent::default() };
    // SAFETY: the request has the kernel's layout, and both descriptors are open.
    if unsafe { libc::ioctl(scratch.as_raw_fd(), EXT4_IOC_MOVE_EXT as _, &raw mut request) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // Older kernels fail with `ENODATA` because `scratch` has no blocks. That counts as success.
    if error.raw_os_error() == Some(libc::ENODATA) { Ok(()) } else { Err(error) }
}

/// The kernel's `struct file_dedupe_range`, with one destination.
#[repr(C)]
#[derive(Default)]
struct DedupeRange {
    start: u64,
    len: u64,
    destinations: u16,
    reserved: [u16; 3],
    destination_fd: i64,
    destination_start: u64,
    shared_bytes: u64,
    status: i32,
    padding: u32,
}

/// Waits for `file`'s direct writes by calling the deduplication ioctl, which first waits for them. `scratch`
/// gets a different first byte, so the call shares no blocks.
fn share_no_blocks(file: &File, scratch: &File, len: u64) -> io::Result<()> {
    const FIDEDUPERANGE: u32 = 0xC018_9436;
    const FILE_DEDUPE_RANGE_DIFFERS: i32 = 1;
    let mut first = [0];
    file.read_exact_at(&mut first, 0)?;
    scratch.write_all_at(&[!first[0]], 0)?;
    let destination_fd = scratch.as_raw_fd().into();
    let mut request = DedupeRange { len, destinations: 1, destination_fd, ..DedupeRange::default() };
    // SAFETY: the request has the kernel's layout, and both descriptors are open.
    if unsafe { libc::ioctl(file.as_raw_fd(), FIDEDUPERANGE as _, &raw mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    match request.status {
        FILE_DEDUPE_RANGE_DIFFERS => Ok(()),
        status if status < 0 => Err(io::Error::from_raw_os_error(-status)),
        _ => Err(io::Error::other("the file has changed meanwhile")),
    }
}
