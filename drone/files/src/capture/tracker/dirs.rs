//! Opens directories by their paths in the tracker's in-memory mirror, which may be out of date.

use super::mirror::{Id, Mirror, ROOT};
use crate::store::error::Result;
use crate::transfer::disk::{DIRECTORY, disk_error, inode, open_in, open_root};
use rustix::io::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Returns true if `error` means that a name was removed or replaced.
pub(super) fn is_stale(error: Errno) -> bool {
    matches!(error, Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NXIO)
}

/// Caches descriptors of the root and the last opened directory. Drop it after each pass, to close them.
pub(crate) struct Dirs {
    path: PathBuf,
    root: OwnedFd,
    last: Option<(Id, OwnedFd)>,
}

pub(super) enum Lookup<'a> {
    Open(BorrowedFd<'a>),
    /// This directory on the path was renamed or removed.
    Moved(Id),
    /// The in-memory mirror of the tree has no path from the root to the directory.
    Orphaned,
}

impl Dirs {
    pub fn new(path: &Path) -> Result<Self> {
        let root = open_root(path).map_err(|error| disk_error("read", path, b".", error))?;
        Ok(Self { path: path.to_owned(), root, last: None })
    }

    pub(super) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// Drops the cached directory descriptor. Call this after recording that a known inode was renamed.
    pub(super) fn forget(&mut self) {
        self.last = None;
    }

    pub(super) fn open(&mut self, mirror: &Mirror, dir: Id) -> Result<Lookup<'_>> {
        let Some(mut way) = mirror.dirs_to(dir) else { return Ok(Lookup::Orphaned) };
        match self.last.as_ref().and_then(|(last, _)| way.iter().position(|id| id == last)) {
            Some(at) => drop(way.drain(..=at)),
            None => self.last = None,
        }
        for id in way.into_iter().filter(|&id| id != ROOT) {
            let opened = open_in(self.fd(), &mirror[id].links[0].1, DIRECTORY);
            match opened.and_then(|fd| Ok((rustix::fs::fstat(&fd)?, fd))) {
                Ok((stat, fd)) if inode(&stat) == mirror[id].inode => self.last = Some((id, fd)),
                Err(error) if !is_stale(error) => {
                    return Err(disk_error("read", &self.path, &mirror.path(id), error));
                }
                _ => return Ok(Lookup::Moved(id)),
            }
        }
        Ok(Lookup::Open(self.fd()))
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.last.as_ref().map_or(self.root.as_fd(), |(_, fd)| fd.as_fd())
    }
}
