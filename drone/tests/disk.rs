//! A data directory whose disk is full, or hangs. Both need a disk of their own, and so root.

use crate::common::*;
use holdfast_api::{BackendState, BackendStatus, TerminationReason};
use nix::sys::signal::Signal;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const FOREVER: &str = "exec sleep 300";

/// A file system in a file.
struct Disk {
    _image: tempfile::TempDir,
    path: PathBuf,
}

impl Disk {
    /// None where this process may not mount one.
    fn new() -> Option<Self> {
        if lacks_root() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let (image, path) = (dir.path().join("image"), dir.path().join("disk"));
        File::create(&image).unwrap().set_len(8 << 20).unwrap();
        std::fs::create_dir(&path).unwrap();
        run("mkfs.ext4", &["-q", "-m", "0"], &image);
        run("mount", &["-o", "loop", image.to_str().unwrap()], &path);
        Some(Self { _image: dir, path })
    }

    /// From now on each write hangs, until [`Disk::thaw`]. A process that waits for one cannot be killed.
    fn freeze(&self) {
        run("fsfreeze", &["--freeze"], &self.path);
    }

    fn thaw(&self) {
        run("fsfreeze", &["--unfreeze"], &self.path);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.path).output();
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).output();
    }
}

fn run(program: &str, args: &[&str], path: &Path) {
    let output = Command::new(program).args(args).arg(path).output().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Writes until there is no room even for a directory.
fn fill(path: &Path) {
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    for bytes in [64 * 1024, 1024, 1024] {
        while file.write_all(&vec![0; bytes]).is_ok() {}
        // Only then it is known how much room is left.
        file.sync_all().unwrap();
    }
}

/// Whether one of a process's threads waits in the kernel and cannot be killed.
fn hangs(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('D'))
    })
}

#[tokio::test]
async fn a_spawn_on_a_full_disk_is_reported_as_ended_and_so_is_the_disk() {
    let Some(disk) = Disk::new() else { return };
    let mut fake = Fake::start(long_lease()).await;
    let (_drone, mut conn) = fake.start_drone(&disk.path).await;
    conn.heartbeat().await;
    let filler = disk.path.join("filler");
    fill(&filler);
    // One of the drone's checks may have held some blocks meanwhile.
    conn.heartbeat().await;
    fill(&filler);
    conn.spawn("ba-no-room", FOREVER).await;
    let state = conn.expect("ba-no-room", BackendStatus::Terminated).await;
    let BackendState::Terminated { last_status, reason, .. } = state else { panic!("{state:?}") };
    assert_eq!((last_status, reason), (BackendStatus::Scheduled, Some(TerminationReason::InternalError)));
    let left = std::fs::read_dir(disk.path.join("backends")).unwrap().count();
    assert_eq!(left, 0, "it would fill the disk even more");
    conn.problem(|problem| problem.starts_with("cannot write in --data-dir: No space left")).await;
    std::fs::remove_file(filler).unwrap();
    conn.heartbeat().await;
    conn.spawn("ba-room", FOREVER).await;
    conn.expect("ba-room", BackendStatus::Loading).await;
}

/// The threads that wait for the disk may still carry something out. So no other drone may use the directory before they are
/// gone, which the kernel alone knows. The backends run on, and the next drone adopts them.
#[tokio::test]
async fn a_drone_that_leaves_a_disk_that_hangs_keeps_its_lock_until_it_is_gone() {
    let Some(disk) = Disk::new() else { return };
    let mut fake = Fake::start(long_lease()).await;
    let (mut drone, mut conn) = fake.start_drone(&disk.path).await;
    conn.waiting("ba-runs-on", FOREVER).await;
    let lock = File::open(disk.path.join("lock")).unwrap();
    disk.freeze();
    conn.spawn("ba-hangs", FOREVER).await;
    let end = Instant::now() + TIMEOUT;
    while !hangs(drone.process.id()) {
        assert!(Instant::now() < end, "no thread waits for the disk");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    conn.problem(|problem| problem == "cannot write in --data-dir: no response within 10s").await;
    let end = Instant::now() + TIMEOUT;
    drone.signal(Signal::SIGHUP);
    while conn.any_until_gone().await.is_some() {}
    // It has left, as far as it can: its main thread has ended.
    let main_thread = format!("/proc/{0}/task/{0}/stat", drone.process.id());
    while !std::fs::read_to_string(&main_thread).unwrap().contains(") Z") {
        assert!(Instant::now() < end, "it does not leave");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(lock.try_lock().is_err(), "another drone could use the directory");
    assert!(alive("ba-runs-on") > 0);
    disk.thaw();
    assert_eq!(drone.ended().await.code(), Some(0));
    let (_next, mut conn) = fake.start_drone(&disk.path).await;
    let renewed = conn.renewal().await;
    assert!(renewed.keys.iter().any(|key| key.backend == "ba-runs-on"), "{renewed:?}");
}
