//! Locks a data directory for one process.

use crate::api::{OpenError, storage};
use crate::migration::old_directory;
use crate::state::format_file;
use crate::system::files::sync_parent;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Once;

/// The marker file that exists while a restore is writing the data directory.
pub const RESTORING: &str = "RESTORING";

const GROUP_OTHER_BITS: u32 = 0o077;
/// The mode bit of a directory that all users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Returns true if a process has started on this data directory before, or a restore has written it.
pub fn has_log(dir: &Path) -> bool {
    dir.join("log").exists()
}

/// Creates the data directory if needed, and locks it until the returned file is dropped. Makes it private
/// only if it is empty, because a restore must not change the mode of a directory that it then refuses.
pub fn lock_dir(dir: &Path) -> Result<File, OpenError> {
    fs::create_dir_all(dir)
        .and_then(|()| sync_parent(dir))
        .map_err(storage("creating the data directory", dir))?;
    let is_nothing = |entry: fs::DirEntry| matches!(entry.file_name().to_str(), Some("LOCK" | "lost+found"));
    if fs::read_dir(dir).is_ok_and(|entries| entries.flatten().all(is_nothing)) {
        // If this fails, `lock_usable_dir` tries again to make the directory private, and logs a warning.
        let _ = make_private(dir);
    }
    let path = dir.join("LOCK");
    let file = File::create(&path).map_err(storage("creating the lock file", &path))?;
    file.try_lock().map_err(|_| OpenError::Locked(dir.to_owned()))?;
    Ok(file)
}

/// Like [`lock_dir`], but refuses a directory that a replica cannot run on: one of a newer version, of format
/// 0, or of an unfinished restore.
pub fn lock_usable_dir(dir: &Path) -> Result<File, OpenError> {
    old_directory::refuse(dir).map_err(storage("opening the data directory", dir))?;
    let lock = lock_dir(dir)?;
    format_file::check(dir).map_err(storage("opening the data directory", dir))?;
    if dir.join(RESTORING).exists() {
        let unfinished = "a restore into it was not finished; run it again";
        return Err(storage("opening the data directory", dir)(unfinished));
    }
    if let Err(error) = make_private(dir) {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(%error, dir = %dir.display(), "other users may be able to read templates' secrets: give the data directory mode 700");
        });
    }
    Ok(lock)
}

/// Denies other users, such as a local drone's backends, access to `dir`. Fails if another user owns it.
fn make_private(dir: &Path) -> io::Result<()> {
    match fs::metadata(dir)?.permissions().mode() & 0o7777 {
        mode if mode & GROUP_OTHER_BITS == 0 => Ok(()),
        mode if mode & STICKY != 0 => Err(io::Error::other("it is a shared directory")),
        mode => fs::set_permissions(dir, Permissions::from_mode(mode & !GROUP_OTHER_BITS)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(dir: &Path) -> u32 {
        fs::metadata(dir).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn a_data_directory_becomes_private_unless_it_is_shared_or_may_be_refused() {
        let parent = tempfile::tempdir().unwrap();
        fs::set_permissions(parent.path(), Permissions::from_mode(0o755)).unwrap();
        let dir = parent.path().join("data");
        lock_dir(&dir).unwrap();
        assert_eq!((mode(parent.path()), mode(&dir)), (0o755, 0o700));
        for (before, after) in [(0o755, 0o700), (0o770, 0o700), (0o1777, 0o1777)] {
            let dir = parent.path().join(before.to_string());
            fs::create_dir_all(dir.join("other")).unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(before)).unwrap();
            // Another test's child process may hold the lock for a moment, so the file is replaced.
            lock_dir(&dir).unwrap();
            fs::remove_file(dir.join("LOCK")).unwrap();
            assert_eq!(mode(&dir), before);
            lock_usable_dir(&dir).unwrap();
            assert_eq!(mode(&dir), after);
        }
    }
}
