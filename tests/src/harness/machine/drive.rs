//! A disk with a real file system: an image in memory, on a loop device.
//!
//! The image has no name, and the loop device detaches itself when its last user ends, so a killed test
//! leaves neither.

use nix::mount::{MsFlags, mount};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, io};

const LOOP_CONTROL: &str = "/dev/loop-control";
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// How many free loop devices are tried. Another process may take each of them first.
const ATTACH_ATTEMPTS_MAX: usize = 100;
/// `EXT4_IOC_SHUTDOWN`, which is also `XFS_IOC_GOINGDOWN`.
const FS_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587D;
/// The shutdown writes neither data nor the journal.
const NOLOGFLUSH: u32 = 2;

/// The file system of a machine's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileSystem {
    /// With its defaults: ordered data and delayed allocation.
    Ext4,
    /// With its defaults. It needs 300 MiB.
    Xfs,
}

impl FileSystem {
    /// Both of them.
    pub const ALL: [Self; 2] = [Self::Ext4, Self::Xfs];

    /// The one that this is not.
    #[must_use]
    pub fn other(self) -> Self {
        if self == Self::Ext4 { Self::Xfs } else { Self::Ext4 }
    }

    fn mkfs(self) -> io::Result<PathBuf> {
        let mut places = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(Path::new).into_iter();
        let found = places.find_map(|dir| Some(dir.join(format!("mkfs.{self}"))).filter(|it| it.is_file()));
        found.ok_or_else(|| io::Error::other(format!("mkfs.{self} is missing (.ci/prerequisites.sh test)")))
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Ext4 { "ext4" } else { "xfs" })
    }
}

/// The kernel's `struct loop_config`, with names for the fields that are set.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    before_flags: [u32; 14],
    flags: u32,
    after_flags: [u64; 30],
}

/// Fails, with the reason, where no [`Drive`] can be made.
pub(super) fn check_support() -> io::Result<()> {
    File::open(LOOP_CONTROL).map_err(|error| io::Error::other(format!("{LOOP_CONTROL}: {error}")))?;
    FileSystem::ALL.into_iter().try_for_each(|file_system| file_system.mkfs().map(drop))
}

/// A formatted image.
#[derive(Debug)]
pub(super) struct Drive {
    pub(super) file_system: FileSystem,
    pub(super) image: File,
}

impl Drive {
    pub(super) fn format(file_system: FileSystem, size_mib: u32) -> io::Result<Self> {
        let image = File::from(memfd_create("disk", MFdFlags::MFD_CLOEXEC)?);
        image.set_len(u64::from(size_mib) << 20)?;
        let drive = Self { file_system, image };
        let device = drive.attach()?;
        let mut mkfs = Command::new(file_system.mkfs()?);
        if file_system == FileSystem::Ext4 {
            // No blocks are reserved for root, and zeros are not written, since they would take memory.
            mkfs.args(["-m0", "-Elazy_itable_init,lazy_journal_init"]);
        }
        let output = mkfs.arg("-q").arg(&device.path).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("{mkfs:?}: {}", String::from_utf8_lossy(&output.stderr))));
        }
        Ok(drive)
    }

    /// Each boot takes a new device, so that it finds nothing in the page cache.
    pub(super) fn attach(&self) -> io::Result<LoopDevice> {
        let control = File::open(LOOP_CONTROL)?;
        let config = LoopConfig {
            fd: self.image.as_raw_fd().cast_unsigned(),
            before_flags: [0; 14],
            flags: LO_FLAGS_AUTOCLEAR,
            after_flags: [0; 30],
        };
        let mut error = io::Error::other("no attempt");
        for _ in 0..ATTACH_ATTEMPTS_MAX {
            // SAFETY: the descriptor is open, and no memory is passed.
            let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
            if number < 0 {
                return Err(io::Error::last_os_error());
            }
            let path = PathBuf::from(format!("/dev/loop{number}"));
            let configured = OpenOptions::new().read(true).write(true).open(&path).and_then(|file| {
                // SAFETY: both descriptors are open, and `config` has the layout that the kernel reads.
                match unsafe { libc::ioctl(file.as_raw_fd(), LOOP_CONFIGURE, &raw const config) } {
                    0 => Ok(file),
                    _ => Err(io::Error::last_os_error()),
                }
            });
            match configured {
                Ok(file) => return Ok(LoopDevice { number: file.metadata()?.rdev(), path, _file: file }),
                Err(failed) => error = io::Error::other(format!("{}: {failed}", path.display())),
            }
        }
        Err(error)
    }
}

/// A loop device with a [`Drive`]'s image. No one else can get it while this exists.
#[derive(Debug)]
pub(super) struct LoopDevice {
    /// As in `st_dev`.
    pub(super) number: u64,
    path: PathBuf,
    _file: File,
}

impl LoopDevice {
    /// Mounts it in the calling thread's mount namespace, which replays its journal.
    pub(super) fn mount(&self, file_system: FileSystem, at: &Path) -> io::Result<()> {
        // With `discard`, deleted files give their memory back.
        let options = if file_system == FileSystem::Ext4 { "discard,noinit_itable" } else { "discard" };
        let name = file_system.to_string();
        Ok(mount(Some(&self.path), at, Some(name.as_str()), MsFlags::empty(), Some(options))?)
    }

    /// Stops all writing to the file system of `dir`, at once and permanently. Refuses any but the one on
    /// this device.
    pub(super) fn shut_down(&self, dir: &File) -> io::Result<()> {
        if dir.metadata()?.dev() != self.number {
            return Err(io::Error::other(format!("{dir:?} is not on {}", self.path.display())));
        }
        let how = NOLOGFLUSH;
        // SAFETY: the descriptor is open, and the kernel reads one `u32`.
        match unsafe { libc::ioctl(dir.as_raw_fd(), FS_IOC_SHUTDOWN, &raw const how) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Whether the kernel still has its file system open.
    pub(super) fn is_mounted(&self) -> bool {
        OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(&self.path).is_err()
    }
}
