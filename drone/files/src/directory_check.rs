//! Detects an unsuitable file system early, by trying every file operation that a program will need.

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The prefix of the scratch directory, which is left behind if the process is killed during the check.
const SCRATCH_PREFIX: &str = ".holdfast-check-";

/// A directory's purpose, which determines the operations needed beyond fsync, rename and `flock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryUse {
    /// A controller's data. RocksDB takes `fcntl` locks, and makes snapshots out of hard links.
    Controller,
    /// A replica of the built-in store, which forks a key's files by making hard links.
    BuiltInStore,
    /// A drone's data. The guards of its backends listen on Unix sockets there.
    Drone,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} in {}: {error}", dir.display())]
pub struct DirectoryError {
    operation: &'static str,
    dir: PathBuf,
    error: io::Error,
}

/// Checks `dir` or, if it is missing, its nearest existing ancestor. Blocks, and leaves no files behind.
pub fn check_directory(dir: &Path, uses: &[DirectoryUse]) -> Result<(), DirectoryError> {
    let dir = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let failed = |(operation, error)| DirectoryError { operation, dir: dir.to_owned(), error };
    let scratch = dir.join(format!("{SCRATCH_PREFIX}{:016x}", rand::random::<u64>()));
    step("create a directory", fs::create_dir(&scratch)).map_err(failed)?;
    let tried = try_operations(&scratch, uses);
    tried.and(step("delete a directory", fs::remove_dir_all(&scratch))).map_err(failed)
}

type Step<T> = Result<T, (&'static str, io::Error)>;

fn step<T>(operation: &'static str, result: Result<T, impl Into<io::Error>>) -> Step<T> {
    result.map_err(|error| (operation, error.into()))
}

fn try_operations(scratch: &Path, uses: &[DirectoryUse]) -> Step<()> {
    let old = scratch.join("old");
    let new = scratch.join("new");
    step("create a directory", fs::create_dir(&old))?;
    step("rename a directory", fs::rename(&old, &new))?;

    let path = new.join("file");
    let aside = new.join("file.new");
    step("create a file", File::create(&path))?;
    let mut file = step("create a file", File::create(&aside))?;
    step("write a file", file.write_all(&[1; 4096]))?;
    step("sync a file", file.sync_data().and_then(|()| file.sync_all()))?;
    step("replace a file by renaming another", fs::rename(&aside, &path))?;
    let directory = step("open a directory", File::open(&new))?;
    step("sync a directory", directory.sync_all())?;
    // Release the `flock` before taking the `fcntl` lock, since they conflict on NFS.
    step("lock a file", flock(&file, FlockOperation::NonBlockingLockExclusive))?;
    step("unlock a file", flock(&file, FlockOperation::Unlock))?;

    for (number, purpose) in uses.iter().enumerate() {
        let link = || fs::hard_link(&path, scratch.join(number.to_string()));
        match purpose {
            DirectoryUse::Controller => {
                step("lock a file", fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive))?;
                match link() {
                    // Tolerate `ENOTSUP` and `EXDEV`, the only errors on which RocksDB falls back to a copy.
                    Err(error)
                        if matches!(Errno::from_io_error(&error), Some(Errno::NOTSUP | Errno::XDEV)) => {}
                    linked => step("make a hard link, which a controller's snapshots need,", linked)?,
                }
            }
            DirectoryUse::BuiltInStore => step("make a hard link, which the built-in store needs,", link())?,
            DirectoryUse::Drone => {
                // Bind through `/proc`: the directory's path may be too long for a socket address.
                let socket = format!("/proc/self/fd/{}/socket", directory.as_raw_fd());
                step("create a Unix socket, which a drone needs,", UnixListener::bind(socket))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::DirectoryUse::{BuiltInStore, Controller, Drone};
    use super::*;

    #[test]
    fn a_check_leaves_nothing_behind_and_creates_no_missing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let long = dir.path().join("d".repeat(200));
        fs::create_dir(&long).unwrap();
        check_directory(&long.join("a/b"), &[Controller, BuiltInStore, Drone]).unwrap();
        assert_eq!(long.read_dir().unwrap().count(), 0);
    }

    #[test]
    fn an_error_names_the_operation_the_directory_and_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = check_directory(file.path(), &[]).unwrap_err().to_string();
        let begin = format!("cannot create a directory in {}: Not a directory", file.path().display());
        assert!(error.starts_with(&begin), "{error}");
    }
}
