//! Locks a data directory for one process.

use crate::api::{OpenError, storage};
use crate::data_dir::old_directory;
use crate::state::format_file;
use crate::system::files::sync_parent;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// In a data directory while a restore is writing it.
pub const RESTORING: &str = "RESTORING";

/// Makes the data directory if it is missing, and locks it until the file is dropped.
pub fn lock_dir(dir: &Path) -> Result<File, OpenError> {
    std::fs::create_dir_all(dir)
        .and_then(|()| sync_parent(dir))
        .map_err(storage("creating the data directory", dir))?;
    let path = dir.join("LOCK");
    let file = File::create(&path).map_err(storage("creating the lock file", &path))?;
    // SAFETY: the descriptor is open for the length of the call.
    if unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
        return Err(OpenError::Locked(PathBuf::from(dir)));
    }
    Ok(file)
}

/// As [`lock_dir`], for a replica that is to run: refuses a directory of a newer version of Holdfast or of format 0, and one
/// that a restore has not finished.
pub fn lock_whole_dir(dir: &Path) -> Result<File, OpenError> {
    old_directory::refuse(dir).map_err(storage("opening the data directory", dir))?;
    let lock = lock_dir(dir)?;
    format_file::check(dir).map_err(storage("opening the data directory", dir))?;
    if dir.join(RESTORING).exists() {
        let unfinished = "a restore into it was not finished; run it again";
        return Err(storage("opening the data directory", dir)(unfinished));
    }
    Ok(lock)
}
