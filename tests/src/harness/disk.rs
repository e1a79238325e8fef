//! A small file system for one process, so that one can be full while the others are not.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;
use std::fs::{File, create_dir_all, remove_dir, remove_file};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Bytes that stay free on a full disk.
const LEFT_BYTES: u64 = 64 << 10;
/// The file that fills a disk.
const BALLAST: &str = "ballast";

/// A mounted tmpfs. Unmounted when dropped; it also disappears with the last process of this mount namespace.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
}

impl Disk {
    /// Mounts one at `path`, which is made.
    pub fn mount(path: &Path, size_mib: u32) -> io::Result<Self> {
        Self::mount_with(path, &format!("size={size_mib}m"))
    }

    /// The same with these options of tmpfs.
    pub fn mount_with(path: &Path, options: &str) -> io::Result<Self> {
        create_dir_all(path)?;
        mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options))?;
        Ok(Self { path: path.to_owned() })
    }

    /// Takes nearly all free space.
    pub fn fill(&self) -> io::Result<()> {
        fill_disk(&self.path)
    }

    /// Gives the space back.
    pub fn free(&self) -> io::Result<()> {
        free_disk(&self.path)
    }
}

/// Takes nearly all free space of the file system with this root.
pub(crate) fn fill_disk(root: &Path) -> io::Result<()> {
    fill_disk_leaving(root, LEFT_BYTES)
}

/// Takes all but `left_bytes` of the free space of the file system with this root.
pub(crate) fn fill_disk_leaving(root: &Path, left_bytes: u64) -> io::Result<()> {
    let file = File::options().create(true).append(true).open(root.join(BALLAST))?;
    let mut step_bytes = u64::MAX;
    loop {
        let free = statvfs(root)?;
        step_bytes =
            step_bytes.min((free.blocks_available() * free.fragment_size()).saturating_sub(left_bytes));
        if step_bytes < free.fragment_size() {
            return Ok(());
        }
        let end = file.metadata()?.len().cast_signed();
        // SAFETY: the descriptor is open.
        match unsafe { libc::posix_fallocate(file.as_raw_fd(), end, step_bytes.cast_signed()) } {
            0 | libc::EINTR => {}
            // Another process took space meanwhile, or the file system needs some for itself.
            libc::ENOSPC => step_bytes /= 2,
            code => return Err(io::Error::from_raw_os_error(code)),
        }
    }
}

/// Undoes [`fill_disk`].
pub(crate) fn free_disk(root: &Path) -> io::Result<()> {
    match remove_file(root.join(BALLAST)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Nothing is lost if either fails: see the type.
        let _ = umount2(&self.path, MntFlags::MNT_DETACH);
        let _ = remove_dir(&self.path);
    }
}
