//! A file system in a file.

use holdfast_test_support::{lacks_root, skip};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

#[derive(Debug, Clone, Copy)]
pub enum FileSystem {
    Ext4,
    /// Its inodes have no room for nanoseconds, so two writes can easily get the same times.
    Ext4WithWholeSeconds,
    /// It cannot be defragmented, so nothing waits for a direct write.
    Ext4WithClusters,
    Xfs,
    Btrfs,
}

impl FileSystem {
    fn mkfs(self) -> Command {
        let (program, options) = match self {
            Self::Ext4 => ("mkfs.ext4", "-q -b4096 -N100000 -Elazy_itable_init,lazy_journal_init"),
            Self::Ext4WithWholeSeconds => {
                ("mkfs.ext4", "-q -b4096 -I128 -Elazy_itable_init,lazy_journal_init")
            }
            Self::Ext4WithClusters => {
                ("mkfs.ext4", "-q -b4096 -Obigalloc -Elazy_itable_init,lazy_journal_init")
            }
            Self::Xfs => ("mkfs.xfs", "-q"),
            Self::Btrfs => ("mkfs.btrfs", "-q"),
        };
        let mut command = Command::new(program);
        command.args(options.split(' '));
        command
    }
}

pub struct Disk {
    /// The file that is mounted, if any.
    pub image: Option<PathBuf>,
    mount_point: PathBuf,
    _dir: TempDir,
}

impl Disk {
    /// Returns `None`, and records the test as skipped, if this machine cannot make or mount the file system.
    pub fn new(file_system: FileSystem) -> Option<Self> {
        if lacks_root() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        let mount_point = dir.path().join("disk");
        File::create(&image).unwrap().set_len(1 << 30).unwrap();
        fs::create_dir(&mount_point).unwrap();
        run(file_system.mkfs().arg(&image))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&mount_point))?;
        Some(Self { image: Some(image), mount_point, _dir: dir })
    }

    /// Any ext4. Without root, that is a directory on the file system of the build, if it has that type.
    pub fn any_ext4() -> Option<Self> {
        const EXT4_MAGIC: rustix::fs::FsWord = 0xEF53;
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        if rustix::process::geteuid().is_root()
            || rustix::fs::statfs(dir.path()).unwrap().f_type != EXT4_MAGIC
        {
            return Self::new(FileSystem::Ext4);
        }
        Some(Self { image: None, mount_point: dir.path().to_owned(), _dir: dir })
    }

    pub fn new_dir(&self) -> PathBuf {
        let count = fs::read_dir(&self.mount_point).unwrap().count();
        let dir = self.mount_point.join(count.to_string());
        fs::create_dir(&dir).unwrap();
        dir
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.image.is_some() {
            let _ = Command::new("umount").arg("--lazy").arg(&self.mount_point).output();
        }
    }
}

fn run(command: &mut Command) -> Option<()> {
    let why = match command.output() {
        Ok(output) if output.status.success() => return Some(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => format!("{error} (.ci/prerequisites.sh test)"),
    };
    skip(format!("{command:?}: {why}"));
    None
}
