//! A file with a direct writer is trusted only after its writes have landed, and then is not read again.

use super::checked::{Checked, large_pool};
use super::disk::{Disk, FileSystem};
use super::kernel::{self, PAGE, StalledWrite};
use crate::common::{BLOCK, noise};
use holdfast_files::Accuracy;
use holdfast_test_support::skip;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const WAITING: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Xfs];
const TABLE_BYTES: u64 = 16 << 20;

/// A saved directory with a large file, of which all but the first page is a hole.
async fn with_table(disk: &Disk) -> (Checked, PathBuf) {
    let mut checked = Checked::new(disk, false, large_pool(), |dir| {
        fs::write(dir.join("table"), noise(1, PAGE)).unwrap();
        let file = kernel::open(&dir.join("table"));
        file.set_len(TABLE_BYTES).unwrap();
        file.sync_all().unwrap();
    })
    .await;
    checked.backend.writes_directly.store(true, Relaxed);
    checked.save().await;
    let path = checked.dir.join("table");
    (checked, path)
}

/// A cgroup for which a disk takes 16 bytes a second. For everyone else it stays fast, so that no read or
/// sync waits for the cgroup's writes by accident.
struct Throttle {
    cgroup: PathBuf,
    device: String,
}

impl Throttle {
    fn new(path: &Path) -> io::Result<Self> {
        let device = fs::metadata(path)?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let version_1 = Path::new("/sys/fs/cgroup/blkio");
        let root = if version_1.exists() { version_1 } else { Path::new("/sys/fs/cgroup") };
        let cgroup = root.join(format!("slow-disk-{}", rand::random::<u64>()));
        fs::create_dir(&cgroup)?;
        let throttle = Self { cgroup, device };
        throttle.set(16)?;
        Ok(throttle)
    }

    fn set(&self, bytes_per_second: u32) -> io::Result<()> {
        let Self { cgroup, device } = self;
        fs::write(cgroup.join("blkio.throttle.write_bps_device"), format!("{device} {bytes_per_second}"))
            .or_else(|_| fs::write(cgroup.join("io.max"), format!("{device} wbps={bytes_per_second}")))
    }

    /// Returns once the write is in flight. It then holds no lock, and its descriptor is closed.
    fn begin_write(&self, path: &Path) -> Child {
        let calls = [libc::SYS_io_setup, libc::SYS_io_submit, libc::SYS_io_getevents];
        let mut writer = Command::new("python3")
            .args(["-I", "-S", "-c", include_str!("throttled_write.py")])
            .args([self.cgroup.as_path(), path])
            .args(calls.map(|number| number.to_string()))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        writer
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.cgroup);
    }
}

fn is_any_thread_blocked_in_ioctl() -> bool {
    let prefix = format!("{} ", libc::SYS_ioctl);
    fs::read_dir("/proc/self/task").unwrap().flatten().any(|thread| {
        fs::read_to_string(thread.path().join("syscall")).is_ok_and(|call| call.starts_with(&prefix))
    })
}

/// Saves while a write is held up. `land` lets it go once a save or scan waits for it, or else after them.
async fn assert_write_is_awaited(checked: &mut Checked, land: impl FnOnce() + Send + 'static) {
    const BLOCKED_POLLS: usize = 20;
    let (saving, saved) = mpsc::channel::<()>();
    let watcher = std::thread::spawn(move || {
        let mut polls = 0;
        while polls < BLOCKED_POLLS
            && saved.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout)
        {
            polls = if is_any_thread_blocked_in_ioctl() { polls + 1 } else { 0 };
        }
        land();
        polls == BLOCKED_POLLS
    });
    checked.settle().await;
    drop(saving);
    let has_waited = watcher.join().unwrap();
    // This compares the last save with the disk.
    assert!(!checked.save().await, "the earlier saves have missed the write");
    assert!(has_waited);
}

#[tokio::test]
async fn a_save_waits_for_an_asynchronous_write_on_a_slow_disk() {
    for file_system in WAITING {
        let Some(disk) = Disk::new(file_system) else { continue };
        let (mut checked, path) = with_table(&disk).await;
        let throttle = match Throttle::new(&path) {
            Ok(throttle) => throttle,
            Err(error) => return skip(format!("it needs a cgroup that limits I/O: {error}")),
        };
        let mut writer = throttle.begin_write(&path);
        assert_write_is_awaited(&mut checked, move || {
            throttle.set(1 << 30).unwrap();
            assert!(writer.wait().unwrap().success());
        })
        .await;
    }
}

#[tokio::test]
async fn a_save_waits_for_a_direct_write_that_has_not_left_its_system_call() {
    for file_system in WAITING {
        let Some(disk) = Disk::new(file_system) else { continue };
        let (mut checked, path) = with_table(&disk).await;
        match StalledWrite::begin(kernel::open_direct(&path)) {
            Ok(write) => assert_write_is_awaited(&mut checked, move || write.finish()).await,
            Err(error) => return skip(format!("it needs userfaultfd: {error}")),
        }
    }
}

#[tokio::test]
async fn a_direct_write_that_lands_after_a_save_is_in_the_next() {
    let Some(disk) = Disk::new(FileSystem::Ext4WithClusters) else { return };
    let (mut checked, path) = with_table(&disk).await;
    let throttle = match Throttle::new(&path) {
        Ok(throttle) => throttle,
        Err(error) => return skip(format!("it needs a cgroup that limits I/O: {error}")),
    };
    let mut writer = throttle.begin_write(&path);
    checked.settle().await;
    throttle.set(1 << 30).unwrap();
    assert!(writer.wait().unwrap().success());
    checked.assert_change_is_saved().await;
}

fn bytes_read_by_this_thread() -> usize {
    fs::read_to_string("/proc/thread-self/io").unwrap().split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn the_files_of_a_direct_writer_are_left_as_they_are_and_not_read_again() {
    for file_system in WAITING {
        let Some(disk) = Disk::new(file_system) else { continue };
        let (mut checked, table) = with_table(&disk).await;
        let mut paths = vec![table];
        for content in [Vec::new(), vec![1], noise(2, PAGE + 1), vec![0; BLOCK], noise(3, 2 * BLOCK + 1)] {
            let path = checked.dir.join(content.len().to_string());
            fs::write(&path, content).unwrap();
            paths.push(path);
        }
        let files: Vec<File> = paths.iter().map(|path| kernel::open_direct(path)).collect();
        kernel::write_with_aio(&files[0], 0, 1);
        let describe = |path: &PathBuf| {
            let meta = fs::metadata(path).unwrap();
            (meta.ctime(), meta.ctime_nsec(), blake3::hash(&fs::read(path).unwrap()))
        };
        let before: Vec<_> = paths.iter().map(describe).collect();
        checked.settle().await;
        assert!(!checked.live.may_have_changed(Accuracy::Inexact, &*checked.backend));
        assert_eq!(paths.iter().map(describe).collect::<Vec<_>>(), before);

        let read = bytes_read_by_this_thread();
        assert!(!checked.live.may_have_changed(Accuracy::Exact, &*checked.backend));
        assert!(bytes_read_by_this_thread() - read < PAGE, "{file_system:?}");
        kernel::write_with_aio(&files[1], 0, 2);
        checked.assert_change_is_saved().await;
        assert_eq!(checked.live.slow_files(), None, "{file_system:?}");

        kernel::write_with_aio(&files[0], 0, 3);
        checked.assert_change_is_saved().await;
        assert!(checked.live.slow_files().unwrap().ends_with(" table (16 MiB, changed)"));
    }
}

#[tokio::test]
async fn without_a_wait_an_unchanged_file_is_named_as_slow() {
    let Some(disk) = Disk::new(FileSystem::Btrfs) else { return };
    let (mut checked, table) = with_table(&disk).await;
    let file = kernel::open_direct(&table);
    kernel::write_with_aio(&file, 0, 1);
    checked.settle().await;
    let expected = " table (16 MiB, unchanged); the file system cannot wait for direct I/O: unsupported";
    assert!(checked.live.slow_files().unwrap().ends_with(expected));
}
