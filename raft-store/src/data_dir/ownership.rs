//! Gives restored files to the owner of the data directory, since root often restores for another user.

use nix::unistd::geteuid;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    uid: u32,
    gid: u32,
}

impl Owner {
    /// Returns the owner of `dir` or, if it is missing, of its nearest existing ancestor.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let dir = std::path::absolute(dir)?;
        for ancestor in dir.ancestors() {
            match fs::metadata(ancestor) {
                Ok(found) => return Ok(Self { uid: found.uid(), gid: found.gid() }),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Err(ErrorKind::NotFound.into())
    }

    /// Changes the owner of `path` recursively. Does nothing unless this process runs as root.
    pub fn take(self, path: &Path) -> io::Result<()> {
        if self.uid == 0 || !geteuid().is_root() {
            return Ok(());
        }
        lchown(path, Some(self.uid), Some(self.gid))?;
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                self.take(&entry?.path())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_has_the_owner_of_the_nearest_one_above() {
        let dir = tempfile::tempdir().unwrap();
        let own = Owner::of(dir.path()).unwrap();
        assert_eq!(Owner::of(&dir.path().join("a/b")).unwrap(), own);
    }
}
