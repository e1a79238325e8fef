//! Clones trees of mounts, restricts them, and mounts them in a sandbox.

use super::Context;
use crate::isolation::{move_mount, open_tree};
use nix::NixPath;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sys::stat::{Mode, fstat};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// The kernel's `MOUNT_ATTR_*` flags.
pub(super) const READ_ONLY: u64 = 1;
pub(super) const NO_SETUID: u64 = 2;
pub(super) const NO_DEVICES: u64 = 4;

/// Sets attributes on a mount and all below it.
pub(super) fn restrict(mount: impl AsFd, attributes: u64) -> io::Result<()> {
    // A `struct mount_attr`, whose first field is the attributes to set.
    let change = [attributes, 0, 0, 0];
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    let fd = mount.as_fd().as_raw_fd();
    // SAFETY: the descriptor is open, the C string is valid, and `change` has the size passed.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, change.as_ptr(), size_of_val(&change))
    })
    .context("mount_setattr (Linux 5.12)")
    .map(drop)
}

/// A detached, recursive clone of the mount at a file or directory.
pub(super) struct MountTree(OwnedFd);

impl MountTree {
    pub fn of(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::at(AT_FDCWD, path.as_ref()).context(path.as_ref().display())
    }

    /// Clones the mount at `path` without following symbolic links, which another backend could have planted.
    pub fn without_links(path: &Path) -> io::Result<Self> {
        // Walk the path by hand, since systemd's `RestrictSUIDSGID=` forbids `openat2`.
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let step = |dir: OwnedFd, name| openat(dir, name, flags, Mode::empty());
        let dir = path.iter().try_fold(File::open("/")?.into(), step).context(path.display())?;
        Self::at(dir, "".as_ref())
    }

    pub fn at(dir: impl AsFd, path: &Path) -> io::Result<Self> {
        Ok(Self(path.with_nix_path(|path| open_tree(dir, path, libc::AT_RECURSIVE))??))
    }

    pub fn restricted(self, attributes: u64) -> io::Result<Self> {
        restrict(&self.0, attributes).map(|()| self)
    }

    /// Mounts this tree on `target`. If `target` is a link, the link itself is covered.
    pub fn cover(self, target: impl AsRef<Path>) -> io::Result<()> {
        let target = target.as_ref();
        target.with_nix_path(|to| move_mount(self.0, to))?.context(target.display())
    }

    /// Like [`Self::cover`], but creates `target` and the directories above it if they are missing.
    pub fn show(self, target: &Path) -> io::Result<()> {
        if fstat(&self.0)?.st_mode & libc::S_IFMT == libc::S_IFDIR {
            fs::create_dir_all(target).context(target.display())?;
        } else {
            File::create_new(target).context(target.display())?;
        }
        self.cover(target)
    }
}
