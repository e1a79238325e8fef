//! A small file system for one process, so that one can be full while the others are not.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;
use std::fs::{File, create_dir_all, remove_dir, remove_file};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Bytes that stay free on a full disk.
const LEFT_BYTES: u64 = 64 << 10;

/// A mounted tmpfs. Unmounted when dropped; it also disappears with the last process of this mount namespace.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
}

impl Disk {
    /// Mounts one at `path`, which is made.
    pub fn mount(path: &Path, size_mib: u32) -> io::Result<Self> {
        create_dir_all(path)?;
        let options = format!("size={size_mib}m");
        mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))?;
        Ok(Self { path: path.to_owned() })
    }

    /// Where a process keeps its data on it.
    pub fn data_dir(&self) -> PathBuf {
        self.path.join("data")
    }

    fn ballast(&self) -> PathBuf {
        self.path.join("ballast")
    }

    /// Takes nearly all free space.
    pub fn fill(&self) -> io::Result<()> {
        let file = File::create(self.ballast())?;
        loop {
            let free = statvfs(&self.path)?;
            let bytes = (free.blocks_available() * free.fragment_size()).saturating_sub(LEFT_BYTES);
            if bytes == 0 {
                return Ok(());
            }
            let length = i64::try_from(bytes).map_err(io::Error::other)?;
            // SAFETY: the descriptor is open.
            match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, length) } {
                0 => return Ok(()),
                // Another process took space meanwhile, and tmpfs has taken nothing.
                libc::ENOSPC | libc::EINTR => {}
                code => return Err(io::Error::from_raw_os_error(code)),
            }
        }
    }

    /// Gives the space back.
    pub fn free(&self) -> io::Result<()> {
        match remove_file(self.ballast()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Nothing is lost if either fails: see the type.
        let _ = umount2(&self.path, MntFlags::MNT_DETACH);
        let _ = remove_dir(&self.path);
    }
}
