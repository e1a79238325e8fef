//! Writes, reads and removes the durable state of backends. Each call touches only one backend's files, so
//! that a damaged directory never stops, delays or ends the others.
//!
//! A backend's directory is built under a temporary name and renamed, so it appears atomically with its
//! journal. It exists exactly if the backend was accepted, and an id with any entry is never started again.

use crate::backend_socket;
use crate::disk::data_dir::{
    BackendsDir, GUARD_LOG, STAGING_PREFIX, UNARCHIVED, file_id, has_guard, is_over,
};
use crate::disk::small_files::{read, replace, write_synced};
use holdfast_agent::{END, EndNote, Found, JOURNAL, JOURNAL_BYTES_MAX, OUTCOME_BYTES_MAX, Record};
use holdfast_files::remove_tree;
use holdfast_guard::{OUTCOME, SOCKET, processes};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use tracing::warn;

/// The name that a journal gets once its backend's termination is acknowledged.
const FINISHED: &str = "journal.finished";

#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// The backend id already has a directory or a guard, so it was accepted before.
    #[error("its directory or its guard exists already")]
    Exists,
    /// An IO error that left no directory behind.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An IO error that may have left the backend's directory behind.
    #[error("{0}, and its directory may be left")]
    Left(io::Error),
}

impl BackendsDir {
    /// Lists the backends that have a directory entry of any type. Removes half-created directories.
    pub fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.path())? {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if name.starts_with(STAGING_PREFIX) {
                // Ignore errors: nothing uses this directory, and the next start retries the removal.
                let _ = remove_tree(&self.path().join(name));
            } else {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Creates an empty journal for each running guard whose directory was deleted, as by restoring a backup.
    /// That journal counts as damaged, so the backend is killed, and a resent spawn cannot start it twice.
    pub(crate) fn recreate_deleted(&self) -> io::Result<()> {
        // The kernel shows a guard's standard error like this once its log is deleted.
        let deleted_log = format!("{GUARD_LOG} (deleted)");
        for pid in processes::pids()? {
            let Ok(stderr) = fs::read_link(format!("/proc/{pid}/fd/2")) else { continue };
            let Some(dir) = stderr.parent() else { continue };
            if dir.parent() != Some(self.path()) || !stderr.ends_with(&deleted_log) {
                continue;
            }
            match fs::create_dir_all(dir).and_then(|()| File::create_new(dir.join(JOURNAL))) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
                    warn!("{} was deleted while its guard runs, and cannot be recreated: {e}", dir.display());
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns true if an earlier drone left a backend that may be running or whose end is unacknowledged.
    pub fn has_unfinished(&self) -> io::Result<bool> {
        Ok(self.names()?.iter().any(|name| !is_over(&self.path().join(name)).unwrap_or(false)))
    }

    /// Durably creates a backend's directory, journal and guard log, and stores the log's file id as
    /// [`Record::guard_log`]. On error, removes the directory if possible.
    pub fn create_backend(&self, record: &Record) -> Result<(), CreateError> {
        let aside = self.path().join(format!("{STAGING_PREFIX}{}", record.backend));
        remove_any(&aside)?;
        let dir = self.path().join(&record.backend);
        if lstat(&dir)?.is_some() || self.earlier_guards.get().is_some_and(|all| all.guard(&record.backend)) {
            return Err(CreateError::Exists);
        }
        let made = make_aside(&aside, record)
            .map_err(Into::into)
            .and_then(|()| rename_no_replace(&aside, &dir))
            .and_then(|()| Ok(File::open(self.path())?.sync_all()?));
        if let Err(CreateError::Io(_)) = made {
            // The directory may already have its final name, which would mark the backend as started. Rename
            // it back: unlike a removal, a rename works when file descriptors have run out.
            let _ = fs::rename(&dir, &aside);
        }
        if made.is_err() {
            // Clean up, or each failed spawn on a full disk would leave a directory behind.
            let _ = remove_tree(&aside);
        }
        match made {
            Err(CreateError::Io(e)) if !matches!(lstat(&dir), Ok(None)) => Err(CreateError::Left(e)),
            made => made,
        }
    }

    /// Durably records a termination request, replacing any earlier one.
    pub fn note_end(&self, backend: &str, note: &EndNote) -> io::Result<()> {
        replace(&self.path().join(backend), END, &note.encode().map_err(io::Error::other)?)
    }

    /// Reads a backend's directory. An error implies nothing about the backend, so the caller must retry.
    pub fn look(&self, backend: &str) -> io::Result<Found> {
        let dir = self.path().join(backend);
        if !lstat(&dir)?.is_some_and(|meta| meta.is_dir()) {
            // A backend's entry is always a directory, so anything else means that it was never started.
            return Ok(Found::default());
        }
        // Check the lock before reading the outcome: a guard writes the outcome before it releases the lock.
        let guarded = has_guard(&dir.join(GUARD_LOG));
        Ok(Found {
            journal: read(&dir.join(JOURNAL), JOURNAL_BYTES_MAX)?,
            guarded,
            outcome: read(&dir.join(OUTCOME), OUTCOME_BYTES_MAX)?,
            end: read(&dir.join(END), JOURNAL_BYTES_MAX)?,
        })
    }

    /// Reads a backend's record, even after it has finished, since proxies may still route to its port.
    pub(crate) fn last_record(&self, backend: &str) -> Option<Record> {
        [JOURNAL, FINISHED].into_iter().find_map(|name| {
            let journal = read(&self.path().join(backend).join(name), JOURNAL_BYTES_MAX).ok()?;
            Record::decode(journal.bytes()?).ok()
        })
    }

    /// Marks a backend as finished by renaming its journal. There is no fsync, so at worst the backend's end
    /// is reported twice. Removes the `END` file last, or a crash could leave a journal whose backend's
    /// termination request is lost.
    pub fn forget_backend(&self, backend: &str) -> io::Result<()> {
        let dir = self.path().join(backend);
        let _ = fs::remove_file(dir.join(SOCKET));
        backend_socket::remove(&dir);
        let _ = fs::rename(dir.join(JOURNAL), dir.join(FINISHED));
        remove_any(&dir.join(JOURNAL))?;
        remove_any(&dir.join(END))
    }
}

fn make_aside(aside: &Path, record: &Record) -> io::Result<()> {
    fs::create_dir(aside)?;
    let guard_log = Some(file_id(&File::create(aside.join(GUARD_LOG))?.metadata()?));
    let journal = Record { guard_log, ..record.clone() }.encode().map_err(io::Error::other)?;
    write_synced(&aside.join(JOURNAL), &journal)?;
    if record.options.provenance.is_some() {
        File::create(aside.join(UNARCHIVED))?;
    }
    File::open(aside)?.sync_all()
}

fn rename_no_replace(aside: &Path, dir: &Path) -> Result<(), CreateError> {
    match renameat2(AT_FDCWD, aside, AT_FDCWD, dir, RenameFlags::RENAME_NOREPLACE) {
        Ok(()) => Ok(()),
        Err(Errno::EEXIST) => Err(CreateError::Exists),
        // The file system lacks `RENAME_NOREPLACE`. A plain rename is safe: only this drone writes here.
        Err(Errno::EINVAL | Errno::ENOSYS) => Ok(fs::rename(aside, dir)?),
        Err(e) => Err(io::Error::from(e).into()),
    }
}

/// Returns the metadata of `path` without following links, or `None` if it certainly does not exist.
fn lstat(path: &Path) -> io::Result<Option<fs::Metadata>> {
    processes::if_there(fs::symlink_metadata(path))
}

fn remove_any(path: &Path) -> io::Result<()> {
    let removed = match lstat(path)? {
        None => Ok(()),
        Some(meta) if meta.is_dir() => remove_tree(path),
        Some(_) => fs::remove_file(path),
    };
    processes::if_there(removed).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::data_dir::DataDir;
    use holdfast_agent::{Boot, DirVerdict, judge};
    use holdfast_api::{KeyConfig, TerminationKind, TerminationReason};
    use nix::unistd::{Uid, setfsuid};
    use std::os::unix::fs::PermissionsExt;

    fn record(backend: &str) -> Record {
        Record {
            boot_id: "boot-1".into(),
            data_id: Some("di-1".into()),
            backend: backend.into(),
            key: KeyConfig::default(),
            token: 1,
            address: "127.0.0.1:20000".parse().unwrap(),
            soft_boot_ms: 1,
            hard_boot_ms: 2,
            options: Default::default(),
            contained: false,
            is_container: false,
            guard_log: None,
            lease: None,
            live: None,
        }
    }

    /// The verdict on a backend that was created and has no guard.
    fn unguarded(dirs: &BackendsDir, backend: &str) -> DirVerdict {
        let guard_log = Some(file_id(&fs::metadata(dirs.guard_log(backend)).unwrap()));
        DirVerdict::Unguarded(Record { guard_log, ..record(backend) })
    }

    fn verdict(dirs: &BackendsDir, backend: &str) -> DirVerdict {
        let boot = Boot { id: "boot-1".into(), data_id: "di-1".into() };
        judge(backend, &dirs.look(backend).unwrap(), &boot).verdict
    }

    #[test]
    fn an_id_whose_directory_exists_in_any_form_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        let at = |name: &str| dir.path().join("backends").join(name);
        dirs.create_backend(&record("ba-1")).unwrap();
        assert_eq!(verdict(&dirs, "ba-1"), unguarded(&dirs, "ba-1"));
        dirs.forget_backend("ba-1").unwrap();
        assert_eq!(verdict(&dirs, "ba-1"), DirVerdict::Finished);
        fs::create_dir(at("ba-2")).unwrap();
        fs::write(at("ba-3"), "").unwrap();
        std::os::unix::fs::symlink("nowhere", at("ba-4")).unwrap();
        for backend in ["ba-1", "ba-2", "ba-3", "ba-4"] {
            let created = dirs.create_backend(&record(backend));
            assert!(matches!(created, Err(CreateError::Exists)), "{backend}: {created:?}");
        }
    }

    #[test]
    fn a_failed_look_at_a_directory_says_nothing_of_its_backend() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        // Too long for the file system: an error that is not "not found", as a failing disk gives.
        let backend = "b".repeat(300);
        assert!(dirs.look(&backend).is_err());
        assert!(matches!(dirs.create_backend(&record(&backend)), Err(CreateError::Io(_))));
        assert_eq!(verdict(&dirs, "ba-none"), DirVerdict::Finished);
    }

    #[test]
    fn what_was_only_being_made_is_no_backend_and_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        let aside = dir.path().join("backends").join(format!("{STAGING_PREFIX}ba-1"));
        fs::create_dir(&aside).unwrap();
        fs::write(aside.join(JOURNAL), "to").unwrap();
        dirs.create_backend(&record("ba-1")).unwrap();
        fs::create_dir(&aside).unwrap();
        assert_eq!(dirs.names().unwrap(), ["ba-1"]);
        assert!(!aside.exists());
    }

    #[test]
    fn nothing_is_left_of_a_backend_that_could_not_be_made_durable() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        // Without the right to read it, the parent cannot be synced.
        let other = Uid::from_raw(65_534);
        let root = Uid::from_raw(0);
        let is_root = nix::unistd::geteuid().is_root();
        for path in [dir.path(), dirs.path()].into_iter().filter(|_| is_root) {
            std::os::unix::fs::chown(path, Some(other.as_raw()), None).unwrap();
        }
        fs::set_permissions(dirs.path(), fs::Permissions::from_mode(0o300)).unwrap();
        if is_root {
            // This thread's alone.
            setfsuid(other);
        }
        let created = dirs.create_backend(&record("ba-1"));
        if is_root {
            setfsuid(root);
        }
        fs::set_permissions(dirs.path(), fs::Permissions::from_mode(0o700)).unwrap();
        assert!(matches!(created, Err(CreateError::Io(_))), "{created:?}");
        assert_eq!(fs::read_dir(dirs.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_end_is_noted_replaced_and_forgotten_with_its_backend() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        dirs.create_backend(&record("ba-1")).unwrap();
        let boot = Boot { id: "boot-1".into(), data_id: "di-1".into() };
        let noted = || judge("ba-1", &dirs.look("ba-1").unwrap(), &boot).end;
        for kind in [TerminationKind::Soft, TerminationKind::Hard] {
            let reason = TerminationReason::External;
            let note = EndNote { boot_id: "boot-1".into(), kind, reason, kill_boot_ms: 5 };
            dirs.note_end("ba-1", &note).unwrap();
            assert_eq!(noted(), Some(note));
        }
        dirs.forget_backend("ba-1").unwrap();
        assert_eq!(noted(), None);
        assert!(
            dirs.note_end(
                "ba-unknown",
                &EndNote {
                    boot_id: String::new(),
                    kind: TerminationKind::Soft,
                    reason: TerminationReason::External,
                    kill_boot_ms: 0,
                }
            )
            .is_err()
        );
    }

    #[test]
    fn what_is_no_file_is_read_without_waiting_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = DataDir::open(dir.path()).unwrap().backends();
        let at = |name: &str| dir.path().join("backends").join(name);
        fs::create_dir_all(at("ba-fifo")).unwrap();
        nix::unistd::mkfifo(&at("ba-fifo").join(JOURNAL), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::create_dir_all(at("ba-dir").join(JOURNAL).join("more")).unwrap();
        fs::create_dir_all(at("ba-link")).unwrap();
        std::os::unix::fs::symlink("/dev/zero", at("ba-link").join(JOURNAL)).unwrap();
        for backend in ["ba-fifo", "ba-dir", "ba-link"] {
            assert!(matches!(verdict(&dirs, backend), DirVerdict::Damaged(_)), "{backend}");
            dirs.forget_backend(backend).unwrap();
            assert_eq!(verdict(&dirs, backend), DirVerdict::Finished, "{backend}");
        }
        dirs.create_backend(&record("ba-outcome")).unwrap();
        fs::create_dir(at("ba-outcome").join(OUTCOME)).unwrap();
        assert_eq!(verdict(&dirs, "ba-outcome"), unguarded(&dirs, "ba-outcome"));
    }
}
