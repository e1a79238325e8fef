//! A change that leaves no event and no time behind is found only by reading everything.

use super::checked::{Checked, LONG, large_pool};
use super::disk::{Disk, FileSystem};
use super::kernel;
use super::rules::watched;
use rustix::fs::Advice;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// Saves a watched directory, and then changes one of its files in the disk's image, below the file system.
async fn with_missed_change(disk: &Disk) -> Checked {
    const FIBMAP: u8 = 1;
    let (mut checked, path) = watched(disk, large_pool()).await;
    let file = File::open(path).unwrap();
    file.sync_all().unwrap();
    checked.settle().await;
    checked.live.audit(LONG);
    assert_eq!(checked.pool.missed_changes(), 0);
    let mut block = 0u32;
    // SAFETY: the kernel replaces the number of a block in the file with its number on the disk.
    assert_eq!(unsafe { libc::ioctl(file.as_raw_fd(), FIBMAP.into(), &raw mut block) }, 0);
    assert_ne!(block, 0, "the file is not on the disk");
    kernel::open(disk.image.as_ref().unwrap()).write_all_at(b"missed", u64::from(block) * 4096).unwrap();
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    let mut start = [0; 6];
    file.read_exact_at(&mut start, 0).unwrap();
    assert_eq!(&start, b"missed");
    checked
}

#[tokio::test]
async fn an_audit_finds_a_missed_change_which_is_counted_once_and_saved() {
    let Some(disk) = Disk::new(FileSystem::Ext4) else { return };
    let mut checked = with_missed_change(&disk).await;
    checked.live.audit(LONG);
    assert_eq!(checked.pool.missed_changes(), 1);
    checked.assert_change_is_saved().await;
    checked.live.audit(LONG);
    assert_eq!(checked.finish().await, 1);
}

#[tokio::test]
async fn a_final_save_counts_and_saves_a_missed_change() {
    let Some(disk) = Disk::new(FileSystem::Ext4) else { return };
    assert_eq!(with_missed_change(&disk).await.finish().await, 1);
}
