//! A machine whose power can be cut.
//!
//! ```text
//!   boot:       image ──▶ loop device ──▶ mounted in a new mount namespace, with a new boot id ──▶ processes start in there
//!   power cut:  stop and kill those processes ──▶ shut the file system down without a flush ──▶ wait until it is unmounted
//! ```
//!
//! The disk is mounted nowhere else, so it disappears with the test and the machine's processes. The test
//! reads it through [`Machine::reach`]. The kernel's own file system decides what survives a cut, but the
//! device loses no write that it has received.

mod drive;
mod stall;
mod view;

pub use drive::FileSystem;
pub use stall::DiskStall;
pub use view::enter as enter_machine_view;

use super::disk::{fill_disk, free_disk};
use super::wait::LONG;
use drive::{Drive, LoopDevice};
use holdfast_test_support::{lacks_root, skip};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{major, minor};
use nix::unistd::Pid;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// Time between two polls while a machine goes down.
const POLL: Duration = Duration::from_millis(2);

/// The state of the file system's journal at a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerCut {
    /// All changes since its last commit are lost.
    Sudden,
    /// It has just been committed, as it is every few seconds. New names and deletions then survive without
    /// the data, which tears files.
    AfterCommit,
}

/// True, after a call of [`skip`], where no machines can be made whose drones recognise them after a reboot.
pub fn lacks_machines() -> bool {
    lacks_root() || Machine::check_support().and_then(|()| view::check_identity()).map_err(skip).is_err()
}

/// A disk, and the identity of the machine that has it. Its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Machine {
    /// Where its processes see the disk.
    mount_point: PathBuf,
    size_mib: u32,
    state: Mutex<MachineState>,
}

#[derive(Debug)]
struct MachineState {
    drive: Drive,
    product_uuid: String,
    /// `None` while the power is off.
    boot: Option<MachineBoot>,
}

#[derive(Debug)]
struct MachineBoot {
    /// The mount namespace.
    mounts: Arc<File>,
    /// The root of the disk.
    root: File,
    device: LoopDevice,
}

impl MachineState {
    fn new(file_system: FileSystem, size_mib: u32) -> io::Result<Self> {
        let drive = Drive::format(file_system, size_mib)?;
        Ok(Self { drive, product_uuid: view::random_uuid()?, boot: None })
    }

    /// Takes over the calling thread, which must end afterwards.
    fn boot(&self, mount_point: &Path) -> io::Result<MachineBoot> {
        let device = self.drive.attach()?;
        view::enter(mount_point, &self.product_uuid)?;
        device.mount(self.drive.file_system, mount_point)?;
        let mounts = Arc::new(File::open("/proc/thread-self/ns/mnt")?);
        Ok(MachineBoot { mounts, root: File::open(mount_point)?, device })
    }
}

impl MachineBoot {
    /// The live processes that have this disk mounted. Guards and backends inherit it.
    fn processes(&self) -> Vec<Pid> {
        let device = format!("{}:{}", major(self.device.number), minor(self.device.number));
        let has_disk = |pid: &i32| {
            let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
            mounts.lines().any(|mount| mount.split(' ').nth(2) == Some(&device))
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(has_disk).map(Pid::from_raw).collect()
    }

    /// Returns whether there was a process to kill. All are stopped first, so that none reacts to the death
    /// of another.
    fn kill_processes(&self) -> bool {
        let pids = self.processes();
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            for pid in &pids {
                // It may be gone by now.
                let _ = kill(*pid, signal);
            }
        }
        !pids.is_empty()
    }

    fn power_off(self, cut: PowerCut) -> io::Result<()> {
        // Before the shutdown, after which a process would get errors that a real power cut never shows it.
        poll_while("the machine's processes do not end", || self.kill_processes())?;
        if cut == PowerCut::AfterCommit {
            self.root.set_modified(SystemTime::now())?;
            self.root.sync_all()?;
        }
        self.device.shut_down(&self.root)?;
        drop(self.root);
        drop(self.mounts);
        poll_while("the machine's disk stays mounted", || self.device.is_mounted())
    }
}

fn poll_while(problem: &str, mut holds: impl FnMut() -> bool) -> io::Result<()> {
    let deadline = Instant::now() + LONG;
    while holds() {
        if Instant::now() > deadline {
            return Err(io::Error::other(problem));
        }
        thread::sleep(POLL);
    }
    Ok(())
}

impl Machine {
    /// Fails, with the reason, without loop devices or the programs that make file systems.
    pub fn check_support() -> io::Result<()> {
        drive::check_support()
    }

    /// A machine that is off, with an empty disk that takes memory only as it fills. `mount_point` is made,
    /// and stays empty for the test.
    pub fn new(mount_point: &Path, file_system: FileSystem, size_mib: u32) -> Arc<Self> {
        fs::create_dir_all(mount_point).expect("a mount point");
        let state = Mutex::new(MachineState::new(file_system, size_mib).expect("a machine's disk"));
        Arc::new(Self { mount_point: mount_point.to_owned(), size_mib, state })
    }

    /// The file system of its present disk.
    pub fn file_system(&self) -> FileSystem {
        self.state.lock().drive.file_system
    }

    /// The root of its disk, as its processes name it.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Where a process keeps its data on it.
    pub fn data_dir(&self) -> PathBuf {
        self.mount_point.join("data")
    }

    /// Where a controller keeps its copy of the built-in store on it.
    pub fn files_dir(&self) -> PathBuf {
        self.mount_point.join("files")
    }

    /// Takes nearly all free space of its disk. The power must be on.
    pub fn fill_disk(&self) {
        fill_disk(&self.reach(&self.mount_point).expect("power")).expect("filling a disk");
    }

    /// Gives that space back.
    pub fn free_disk(&self) {
        free_disk(&self.reach(&self.mount_point).expect("power")).expect("freeing a disk");
    }

    /// Translates a path on its disk into one that the test and its children can use until the next power
    /// cut. `None` for any other path, and while the power is off.
    pub fn reach(&self, path: &Path) -> Option<PathBuf> {
        let root = self.state.lock().boot.as_ref()?.root.as_raw_fd();
        let root = PathBuf::from(format!("/proc/{}/fd/{root}", std::process::id()));
        Some(root.join(path.strip_prefix(&self.mount_point).ok()?))
    }

    /// Lets no write to its disk complete while the result exists.
    pub fn stall_disk(&self) -> io::Result<DiskStall> {
        DiskStall::begin(self.state.lock().drive.image.try_clone()?)
    }

    /// Boots it unless it is on, and returns its mount namespace.
    pub(super) fn power_on(&self) -> Arc<File> {
        let state = &mut *self.state.lock();
        let boot = state.boot.take().unwrap_or_else(|| {
            let booted = thread::scope(|scope| scope.spawn(|| state.boot(&self.mount_point)).join());
            booted.expect("no panic").expect("booting a machine")
        });
        Arc::clone(&state.boot.insert(boot).mounts)
    }

    /// Kills its processes and loses what its file system has not written. Does nothing if it is off.
    pub(super) fn power_off(&self, cut: PowerCut) {
        if let Some(boot) = self.state.lock().boot.take() {
            boot.power_off(cut).expect("cutting a machine's power");
        }
    }

    /// Puts another machine in its place, which is off and has an empty disk with the other file system.
    pub(crate) fn replace(&self) {
        self.power_off(PowerCut::Sudden);
        let new = MachineState::new(self.file_system().other(), self.size_mib);
        *self.state.lock() = new.expect("a machine's disk");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(boot) = self.state.get_mut().boot.take() {
            // A second panic would hide why the test has failed.
            let _ = boot.power_off(PowerCut::Sudden);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_cut_keeps_what_was_synced_and_tears_the_rest() {
        if lacks_machines() {
            return;
        }
        for file_system in FileSystem::ALL {
            let dir = tempfile::tempdir().unwrap();
            let machine = Machine::new(dir.path(), file_system, 512);
            let path = |name| machine.reach(&dir.path().join(name)).unwrap();
            machine.power_on();
            fs::write(path("synced"), "kept").unwrap();
            File::open(path("synced")).unwrap().sync_all().unwrap();
            fs::write(path("torn"), "lost").unwrap();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "the disk is mounted for the test too");

            machine.power_off(PowerCut::AfterCommit);
            machine.power_on();
            assert_eq!(fs::read(path("synced")).unwrap(), b"kept", "{file_system}");
            assert_eq!(fs::read(path("torn")).unwrap(), b"", "{file_system}");
        }
    }

    #[test]
    fn a_device_refuses_to_shut_down_the_file_system_of_another() {
        if lacks_machines() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path(), FileSystem::Ext4, 64);
        machine.power_on();
        let root = machine.reach(dir.path()).unwrap();
        let other = Drive::format(FileSystem::Ext4, 64).unwrap().attach().unwrap();
        assert!(other.shut_down(&File::open(&root).unwrap()).is_err());
        fs::write(root.join("file"), "still works").unwrap();
    }
}
