//! The drone's data directory.
//!
//! ```text
//!   DIR/lock                           held by the running drone
//!   DIR/cluster_id                     the cluster whose keys the backends here hold
//!   DIR/settings                       the running drone's settings, see `last_settings.rs`
//!   DIR/files/                         with `--files-store`: the copies of keys' files, see `files/copies.rs`
//!   DIR/images/<id>                    with `--prune-after`: modified when a container last had that image
//!   DIR/output/                        the last week's output by key, see `output_archive`
//!   DIR/backends/<id>/unarchived       empty; exists until the backend's output is in `DIR/output/`
//!   DIR/backends/<id>/output.log       the backend's latest output
//!   DIR/backends/<id>/output.log.1     its earlier output
//!   DIR/backends/<id>/guard.log        its guard's log
//!   DIR/backends/<id>/work             the backend's own directory: empty at its start, and all that it sees of DIR but `api`; removed
//!                                      once its end is acknowledged
//!   DIR/backends/<id>/journal          see `holdfast_agent`; exists until the backend's end is acknowledged
//!   DIR/backends/<id>/journal.finished the journal after that, so a later drone does not reuse the port early
//!   DIR/backends/<id>/end              a request to terminate it; kept as long as the journal
//!   DIR/backends/<id>/container        the id of its container, written before its guard is started
//!   DIR/backends/<id>/init             when the init of its PID namespace was started, and in which time namespace
//!   DIR/backends/<id>/outcome          how it ended, as its guard saw it
//!   DIR/backends/<id>/guard.sock       where a later drone reaches its guard
//!   DIR/backends/<id>/api, awake       see `backend_socket/paths.rs`
//! ```
//!
//! Disk usage is bounded. Beyond [`FINISHED_MAX`], the oldest directories of finished backends are removed. A
//! guard keeps its backend's output within two files of
//! [`FILE_BYTES_MAX`](holdfast_guard::output::FILE_BYTES_MAX). When all output exceeds [`OUTPUT_BYTES_MAX`],
//! that of finished backends is removed, oldest first. Then the files of running backends are cut to their
//! last [`KEPT_BYTES`]: rotated files before current ones, and the largest first.
//!
//! A guard and the processes in its namespace hold a shared lock on `guard.log` while any of them lives. A
//! directory with a locked log is never removed, even if its drone is gone.

use crate::disk::earlier_guards::EarlierGuards;
use crate::disk::small_files;
use holdfast_agent::{Content, FileId, JOURNAL};
use holdfast_files::remove_tree;
use holdfast_guard::WORK;
use holdfast_guard::output::{KEPT_BYTES, older, shorten};
use holdfast_guard::processes::if_there;
use nix::fcntl::{Flock, FlockArg};
use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, TryLockError};
use std::time::SystemTime;

pub const FINISHED_MAX: usize = 1_000;
pub const OUTPUT_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// Size at which a guard's log is emptied. A guard stops logging long before that.
const GUARD_LOG_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The environment variable with the backend's directory, which unlike its id is unique on the machine.
pub const ENV_BACKEND_DIR: &str = "HOLDFAST_BACKEND_DIR";

/// Name prefix of a directory that is still being created. No backend id contains a dot.
pub(crate) const STAGING_PREFIX: &str = ".new-";

/// Marks the directory of a backend whose output is still to be archived.
pub(crate) const UNARCHIVED: &str = "unarchived";
pub(crate) const GUARD_LOG: &str = "guard.log";
const DIR_MODE: u32 = 0o700;
const CLUSTER_ID_BYTES_MAX: u64 = 1_024;

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("--data-dir {0} is in use by another drone")]
    InUse(PathBuf),
    #[error("--data-dir {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

/// An open data directory, locked against other drones until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    pub(crate) earlier_guards: Arc<OnceLock<EarlierGuards>>,
    path: PathBuf,
    output_bytes_max: u64,
    _lock: Flock<File>,
}

impl DataDir {
    /// Creates the directory if necessary, and locks it.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io_at = |source| DataDirError::Io { path: path.to_owned(), source };
        fs::create_dir_all(path.join("backends")).map_err(io_at)?;
        // Only the drone's user may read backends' output or reach their guards' sockets.
        if fs::metadata(path).map_err(io_at)?.permissions().mode() & 0o777 != DIR_MODE {
            fs::set_permissions(path, fs::Permissions::from_mode(DIR_MODE)).map_err(io_at)?;
        }
        // Use an absolute path, since guards run in another working directory.
        let path = fs::canonicalize(path).map_err(io_at)?;
        let lock = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock)
            // Fall back to opening the lock for reading, since the disk may have become read-only.
            .or_else(|e| File::open(&lock).map_err(|_| e))
            .map_err(|source| DataDirError::Io { path: path.clone(), source })?;
        match Flock::lock(lock, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Self {
                path,
                output_bytes_max: OUTPUT_BYTES_MAX,
                _lock: lock,
                earlier_guards: Arc::default(),
            }),
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(DataDirError::InUse(path)),
            Err((_, e)) => Err(DataDirError::Io { path, source: e.into() }),
        }
    }

    pub fn with_output_bytes_max(mut self, bytes: u64) -> Self {
        self.output_bytes_max = bytes;
        self
    }

    pub fn cluster_id(&self) -> Result<Option<String>, DataDirError> {
        read_cluster_id(&self.path)
    }

    /// Stores the cluster id durably and atomically.
    pub fn set_cluster_id(&self, id: &str) -> Result<(), DataDirError> {
        small_files::replace(&self.path, "cluster_id", id.as_bytes())
            .map_err(|source| DataDirError::Io { path: self.path.join("cluster_id"), source })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn backends(&self) -> BackendsDir {
        BackendsDir {
            path: self.path.join("backends"),
            output_bytes_max: self.output_bytes_max,
            tidying: Arc::default(),
            earlier_guards: Arc::clone(&self.earlier_guards),
        }
    }
}

/// Like [`DataDir::cluster_id`], for a directory that another process may have locked.
pub(crate) fn read_cluster_id(data_dir: &Path) -> Result<Option<String>, DataDirError> {
    let path = data_dir.join("cluster_id");
    let read = || match small_files::read(&path, CLUSTER_ID_BYTES_MAX)? {
        Content::None => Ok(None),
        Content::Bytes(bytes) if bytes.len() as u64 <= CLUSTER_ID_BYTES_MAX => {
            let id = String::from_utf8(bytes).map_err(io::Error::other)?;
            Ok(Some(id.trim().to_owned()).filter(|id| !id.is_empty()))
        }
        Content::Bytes(_) | Content::NoFile => Err(io::Error::other("it is not a file containing an id")),
    };
    read().map_err(|source| DataDirError::Io { path: path.clone(), source })
}

/// `DIR/backends`, which has a subdirectory for each backend.
#[derive(Debug, Clone)]
pub struct BackendsDir {
    path: PathBuf,
    output_bytes_max: u64,
    tidying: Arc<Mutex<()>>,
    pub(crate) earlier_guards: Arc<OnceLock<EarlierGuards>>,
}

#[derive(Debug)]
pub struct BackendPaths {
    /// The directory with the backend's control files.
    pub dir: PathBuf,
    /// The directory that the backend may write to, and its default working directory.
    pub work: PathBuf,
    /// The backend's standard output and standard error.
    pub output_log: PathBuf,
    pub guard_log: PathBuf,
}

impl BackendsDir {
    fn paths(&self, backend: &str) -> BackendPaths {
        let dir = self.path.join(backend);
        BackendPaths {
            output_log: dir.join("output.log"),
            guard_log: dir.join(GUARD_LOG),
            work: dir.join(WORK),
            dir,
        }
    }

    /// Creates a backend's directory. The caller must have validated the id `backend`.
    pub fn create(&self, backend: &str) -> io::Result<BackendPaths> {
        let paths = self.paths(backend);
        fs::create_dir_all(&paths.work)?;
        Ok(paths)
    }

    /// Returns the backend's value of [`ENV_BACKEND_DIR`], which is unique on this machine.
    pub(crate) fn mark(&self, backend: &str) -> String {
        self.paths(backend).work.to_string_lossy().into_owned()
    }

    pub(crate) fn guard_log(&self, backend: &str) -> PathBuf {
        self.paths(backend).guard_log
    }

    pub(crate) fn output_log(&self, backend: &str) -> PathBuf {
        self.paths(backend).output_log
    }

    /// Opens a guard's log for appending, with a shared lock that lasts until its last descriptor closes.
    pub fn open_guard_log(paths: &BackendPaths) -> io::Result<File> {
        let log = OpenOptions::new().create(true).append(true).open(&paths.guard_log)?;
        log.lock_shared()?;
        Ok(log)
    }

    pub(crate) fn output_bytes_max(&self) -> u64 {
        self.output_bytes_max
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the output archive's size limit, which is in addition to [`Self::output_bytes_max`].
    pub(crate) fn archive_bytes_max(&self) -> u64 {
        self.output_bytes_max / 4
    }

    /// Opens the backend's directory, through which its guard's socket is addressed.
    pub fn open_dir(&self, backend: &str) -> io::Result<File> {
        File::open(self.paths(backend).dir)
    }

    /// Returns true if a guard still holds the lock on the backend's `guard.log`.
    pub fn is_guarded(&self, backend: &str) -> bool {
        has_guard(&self.paths(backend).guard_log)
    }

    /// Enforces the disk limits and cleans up after finished backends. Keeps the directories of backends that
    /// are `running`, guarded or not yet reported. Continues after errors and returns the first. May be slow,
    /// and does nothing if another call is in progress.
    pub fn tidy(&self, running: &HashSet<String>) -> io::Result<()> {
        let permit = self.tidying.try_lock();
        if matches!(permit, Err(TryLockError::WouldBlock)) {
            return Ok(());
        }
        let mut failures = Failures::default();
        let mut finished = Vec::new();
        let mut outputs = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if name.starts_with(STAGING_PREFIX) {
                // Skip a directory that is still being created.
                continue;
            }
            let paths = self.paths(&name);
            let is_running = running.contains(&name);
            let changed = entry.metadata().and_then(|meta| meta.modified());
            let changed = failures.note(&paths.dir, changed).unwrap_or(SystemTime::now());
            if is_running {
                failures.note(&paths.guard_log, empty_if_longer(&paths.guard_log, GUARD_LOG_BYTES_MAX));
            } else {
                finished.push((changed, paths.dir.clone()));
            }
            // Output that is not in the archive yet must not be deleted, so treat its backend as running.
            let is_running = is_running || paths.dir.join(UNARCHIVED).exists();
            for (path, is_current) in [(older(&paths.output_log), false), (paths.output_log, true)] {
                if let Some(meta) = failures.note(&path, if_there(fs::metadata(&path))).flatten() {
                    outputs.push(OutputFile { is_running, is_current, changed, bytes: meta.len(), path });
                }
            }
        }
        // Free space by trimming the backends' output files first, since removing directories is slow.
        for file in surplus_output(outputs, self.output_bytes_max) {
            let older = if file.is_current { older(&file.path) } else { file.path.clone() };
            let done =
                if file.is_running { shorten(&file.path, &older) } else { fs::remove_file(&file.path) };
            failures.note(&file.path, done);
        }
        finished.sort();
        let mut surplus = finished.len().saturating_sub(FINISHED_MAX);
        for (_, dir) in finished {
            let unneeded = if surplus > 0 { dir.clone() } else { dir.join(WORK) };
            if fs::symlink_metadata(&unneeded).is_err() {
                continue;
            }
            match is_over(&dir).and_then(|is_over| if is_over { remove_tree(&unneeded) } else { Ok(()) }) {
                Ok(()) => surplus = surplus.saturating_sub(usize::from(!dir.exists())),
                Err(e) => failures.add(&dir, &e),
            }
        }
        drop(permit);
        failures.first.map_or(Ok(()), Err)
    }
}

/// Returns true if a backend's `dir` has neither a guard nor a journal. Callers treat an error as "in use".
pub(crate) fn is_over(dir: &Path) -> io::Result<bool> {
    Ok(!has_guard(&dir.join(GUARD_LOG)) && !dir.join(JOURNAL).try_exists()?)
}

/// Remembers the first error of a job that continues after errors.
#[derive(Debug, Default)]
struct Failures {
    first: Option<io::Error>,
}

impl Failures {
    fn note<T>(&mut self, path: &Path, result: io::Result<T>) -> Option<T> {
        result.inspect_err(|e| self.add(path, e)).ok()
    }

    fn add(&mut self, path: &Path, e: &io::Error) {
        self.first.get_or_insert_with(|| io::Error::new(e.kind(), format!("{}: {e}", path.display())));
    }
}

#[derive(Debug, Clone)]
struct OutputFile {
    is_running: bool,
    /// True for the current output log, which a guard may still write to, and false for the rotated one.
    is_current: bool,
    /// The modification time of the backend's directory.
    changed: SystemTime,
    bytes: u64,
    path: PathBuf,
}

/// Selects the files to delete (or truncate, for running backends) to get down to `bytes_max` if possible.
fn surplus_output(mut files: Vec<OutputFile>, bytes_max: u64) -> Vec<OutputFile> {
    let mut bytes: u64 = files.iter().map(|file| file.bytes).sum();
    files.sort_by(|a, b| {
        // Order the files of ended backends by age, and those of running backends by size.
        let age = |file: &OutputFile| if file.is_running { SystemTime::UNIX_EPOCH } else { file.changed };
        let rank = |file: &OutputFile| (file.is_running, file.is_running && file.is_current, age(file));
        rank(a).cmp(&rank(b)).then(b.bytes.cmp(&a.bytes))
    });
    let mut surplus = Vec::new();
    for file in files {
        if bytes <= bytes_max {
            break;
        }
        let kept_bytes = if file.is_running { file.bytes.min(KEPT_BYTES) } else { 0 };
        if kept_bytes < file.bytes {
            bytes -= file.bytes - kept_bytes;
            surplus.push(file);
        }
    }
    surplus
}

pub(crate) fn file_id(file: &fs::Metadata) -> FileId {
    FileId { device: file.dev(), inode: file.ino() }
}

/// Returns true if a guard holds the lock on `guard_log`, or if that cannot be determined.
pub(crate) fn has_guard(guard_log: &Path) -> bool {
    // `O_NONBLOCK` keeps the open from hanging if the path is a FIFO.
    match OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(guard_log) {
        Ok(log) => log.try_lock().is_err(),
        Err(e) => e.kind() != io::ErrorKind::NotFound,
    }
}

/// Empties `log` if it exceeds `bytes_max`. Its writers append, so they continue at the new end.
fn empty_if_longer(log: &Path, bytes_max: u64) -> io::Result<()> {
    match if_there(fs::metadata(log))? {
        Some(meta) if meta.len() > bytes_max => OpenOptions::new().write(true).open(log)?.set_len(0),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_drone_is_kept_out_until_the_first_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::InUse(_))));
        drop(first);
        DataDir::open(dir.path()).unwrap();
    }

    #[test]
    fn a_directory_that_has_become_read_only_can_be_opened() {
        use nix::mount::{MntFlags, MsFlags, mount, umount2};
        if holdfast_test_support::lacks_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let none = None::<&str>;
        mount(Some("x"), dir.path(), Some("tmpfs"), MsFlags::empty(), none).unwrap();
        drop(DataDir::open(dir.path()).unwrap());
        mount(none, dir.path(), none, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, none).unwrap();
        let opened = DataDir::open(dir.path()).map(|_open| DataDir::open(dir.path()).is_err());
        umount2(dir.path(), MntFlags::MNT_DETACH).unwrap();
        assert!(opened.unwrap(), "it is locked all the same");
    }

    #[test]
    fn the_cluster_id_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        assert_eq!(data.cluster_id().unwrap(), None);
        data.set_cluster_id("abc").unwrap();
        data.set_cluster_id("def").unwrap();
        drop(data);
        let data = DataDir::open(dir.path()).unwrap();
        assert_eq!(data.cluster_id().unwrap().as_deref(), Some("def"));
        // Neither waits for the other end of a FIFO.
        for name in ["cluster_id", "cluster_id.new"] {
            let _ = fs::remove_file(dir.path().join(name));
            nix::unistd::mkfifo(&dir.path().join(name), nix::sys::stat::Mode::S_IRWXU).unwrap();
        }
        assert!(data.cluster_id().is_err() && data.set_cluster_id("ghi").is_err());
    }

    #[test]
    fn tidying_keeps_the_running_and_the_newest_and_empties_long_logs() {
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().backends();
        for i in 0..FINISHED_MAX + 3 {
            backends.create(&format!("ba-{i}")).unwrap();
        }
        let log = backends.create("running").unwrap().guard_log;
        File::create(&log).unwrap().set_len(GUARD_LOG_BYTES_MAX + 1).unwrap();
        let running = HashSet::from(["running".to_owned(), "ba-0".to_owned()]);
        // The guard of an earlier drone still runs; another one has ended.
        let guarded = BackendsDir::open_guard_log(&backends.create("ba-1").unwrap()).unwrap();
        drop(BackendsDir::open_guard_log(&backends.create("ba-2").unwrap()).unwrap());
        for (name, age) in [("ba-1", 7_000), ("ba-2", 6_000), ("ba-3", 5_000)] {
            let old = SystemTime::now() - std::time::Duration::from_secs(age);
            File::open(dir.path().join("backends").join(name)).unwrap().set_modified(old).unwrap();
        }
        backends.tidy(&running).unwrap();
        assert!(dir.path().join("backends/ba-1").exists());
        assert!(!dir.path().join("backends/ba-2").exists() && !dir.path().join("backends/ba-3").exists());
        drop(guarded);
        assert_eq!(fs::metadata(log).unwrap().len(), 0);
        assert!(dir.path().join("backends/ba-0").exists());
        assert_eq!(fs::read_dir(dir.path().join("backends")).unwrap().count(), FINISHED_MAX + 2);
    }

    #[test]
    fn the_output_of_the_oldest_goes_first_and_of_the_running_the_largest() {
        let file = |name: &str, is_running, is_current, age_s: u64, shares: u64| OutputFile {
            is_running,
            is_current,
            changed: SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_000 - age_s),
            bytes: shares * KEPT_BYTES,
            path: PathBuf::from(name),
        };
        let files = vec![
            file("run-big", true, true, 0, 30),
            file("run-small", true, true, 900, 10),
            file("run-small.1", true, false, 900, 5),
            file("run-big.1", true, false, 0, 20),
            file("new", false, true, 1, 7),
            file("old", false, true, 500, 3),
            file("run-short", true, true, 900, 1),
        ];
        let surplus = |shares| {
            let surplus = surplus_output(files.clone(), shares * KEPT_BYTES);
            surplus.iter().map(|file| file.path.to_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert!(surplus(76).is_empty());
        assert_eq!(surplus(75), ["old"]);
        // Nothing is gained by shortening what is short.
        assert_eq!(surplus(0), ["old", "new", "run-big.1", "run-small.1", "run-big", "run-small"]);
    }

    #[test]
    fn all_output_together_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().with_output_bytes_max(2_500).backends();
        let write = |name: &str| {
            let log = backends.create(name).unwrap().output_log;
            fs::write(&log, vec![b'x'; 1_000]).unwrap();
            log
        };
        let ended = write("ended");
        let running = write("running");
        fs::write(older(&running), vec![b'x'; 1_000]).unwrap();
        backends.tidy(&HashSet::from(["running".to_owned()])).unwrap();
        assert!(!ended.exists() && running.exists() && older(&running).exists());
        fs::write(&running, [vec![b'x'; 200_000], b"\nlast words\n".to_vec()].concat()).unwrap();
        let smaller = BackendsDir { output_bytes_max: 500, ..backends };
        smaller.tidy(&HashSet::from(["running".to_owned()])).unwrap();
        assert_eq!(fs::metadata(&running).unwrap().len(), 0);
        assert_eq!(fs::read_to_string(older(&running)).unwrap(), "last words\n");
    }

    #[test]
    fn of_a_finished_backend_only_the_logs_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().backends();
        let at = |name: &str| dir.path().join("backends").join(name);
        for name in ["finished", "unreported", "running", "guarded"] {
            let paths = backends.create(name).unwrap();
            fs::create_dir(paths.work.join("cache")).unwrap();
            fs::write(paths.work.join("cache/large"), "").unwrap();
            fs::write(paths.output_log, "").unwrap();
        }
        fs::write(at("unreported").join(JOURNAL), "").unwrap();
        let guard = BackendsDir::open_guard_log(&backends.create("guarded").unwrap()).unwrap();
        backends.tidy(&HashSet::from(["running".to_owned()])).unwrap();
        drop(guard);
        for kept in ["unreported", "running", "guarded"] {
            assert!(at(kept).join("work/cache/large").exists(), "{kept}");
        }
        assert!(at("finished/output.log").exists() && !at("finished/work").exists());
    }

    #[test]
    fn tidying_is_not_begun_again_while_it_is_under_way() {
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().backends();
        let work = backends.create("finished").unwrap().work;
        let under_way = backends.tidying.lock().unwrap();
        backends.clone().tidy(&HashSet::new()).unwrap();
        assert!(work.exists());
        drop(under_way);
        backends.tidy(&HashSet::new()).unwrap();
        assert!(!work.exists());
    }

    #[test]
    fn one_directory_that_cannot_be_removed_does_not_keep_the_others() {
        // It needs a mount point, since the removal makes a read-only directory writable.
        if holdfast_test_support::lacks_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().backends();
        for i in 0..FINISHED_MAX + 2 {
            let paths = backends.create(&format!("ba-{i}")).unwrap();
            let age = std::time::Duration::from_secs(if i < 3 { 9_000 - i as u64 } else { 1_000 });
            File::open(&paths.dir).unwrap().set_modified(SystemTime::now() - age).unwrap();
        }
        let oldest = dir.path().join("backends/ba-0/work");
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("x"), &oldest, Some("tmpfs"), flags, None::<&str>).unwrap();
        let tidied = backends.tidy(&HashSet::new());
        nix::mount::umount(&oldest).unwrap();
        assert!(tidied.unwrap_err().to_string().contains("ba-0"), "the failure is named");
        for i in 1..3 {
            assert!(!dir.path().join(format!("backends/ba-{i}")).exists(), "ba-{i}");
        }
        assert_eq!(fs::read_dir(dir.path().join("backends")).unwrap().count(), FINISHED_MAX);
    }

    /// A removal that recurses runs out of stack or of descriptors.
    #[test]
    fn tidying_removes_a_backends_directories_whatever_their_depth() {
        use nix::fcntl::{OFlag, openat};
        use nix::sys::stat::{Mode, mkdirat};
        let dir = tempfile::tempdir().unwrap();
        let backends = DataDir::open(dir.path()).unwrap().backends();
        let work = backends.create("ba-deep").unwrap().work;
        let mut level: std::os::fd::OwnedFd = File::open(&work).unwrap().into();
        for _ in 0..5_000 {
            mkdirat(&level, "d", Mode::S_IRWXU).unwrap();
            level = openat(&level, "d", OFlag::O_CLOEXEC, Mode::empty()).unwrap();
        }
        drop(level);
        let small_stack = std::thread::Builder::new().stack_size(128 << 10);
        small_stack.spawn(move || backends.tidy(&HashSet::new())).unwrap().join().unwrap().unwrap();
        assert!(!work.exists());
    }
}
