//! Whose a restored data directory is. A restore is often run by root, for a controller that runs as another user: what it has
//! made belongs to the owner of the directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// User and group of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    uid: u32,
    gid: u32,
}

impl Owner {
    /// That of `dir` or, if it is missing, of the nearest directory above it.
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

    /// Gives `path` and all that is in it to this owner. Does nothing without root's rights: then all of it has the owner that
    /// this process can give.
    pub fn take(self, path: &Path) -> io::Result<()> {
        // SAFETY: it only reads the user id of this process.
        if self.uid == 0 || unsafe { libc::geteuid() } != 0 {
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
