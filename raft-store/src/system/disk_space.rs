//! Free space of a file system, and whether it accepts writes.

use crate::system::raft_thread::may_wait_for_disk;
use nix::sys::statvfs::statvfs;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

pub const DISK_RESERVE_BYTES_DEFAULT: u64 = 64 << 20;
/// A full disk has room again once this percentage of the reserve is free. The margin prevents flapping.
pub const ROOM_PERCENT: u64 = 125;
/// The prefix of the error message for a failed flush or compaction.
pub const BACKGROUND_FAILURE: &str = "RocksDB has failed in the background";
/// How many files [`check_writable`] creates as a test. A RocksDB flush needs one new file for each table.
const TEST_WRITE_FILES: usize = 64;
const TRIAL_BYTES: usize = 1 << 20;

/// Returns the bytes that unprivileged processes can still write to the file system of `path`.
#[track_caller]
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    may_wait_for_disk();
    let disk = statvfs(path)?;
    Ok(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Returns true if an error says that the file system is read-only. RocksDB passes errors on as text.
pub fn is_read_only(error: &str) -> bool {
    error.contains("Read-only file system")
}

/// Returns true if `error` means that the disk refuses writes, perhaps temporarily. RocksDB gives no cause
/// for a failed flush or compaction, so that counts too; the next start reports any corruption.
pub fn is_write_refused(error: &str) -> bool {
    let causes = ["No space left on device", "Disk quota exceeded", "File too large", BACKGROUND_FAILURE];
    is_read_only(error) || causes.iter().any(|cause| error.contains(cause))
}

/// Checks that a disk that refused a write has room again. Does a test write, because `statvfs` shows neither
/// quotas nor process limits. Each cause has a constant message, so that the caller can skip repeats.
pub fn check_writable(dir: &Path, reserve: u64) -> Result<(), String> {
    let enough = reserve.saturating_mul(ROOM_PERCENT) / 100;
    if free_bytes(dir).map_err(|error| format!("the free space is unknown: {error}"))? < enough {
        return Err(format!("fewer than {enough} bytes are free"));
    }
    // Unlink each test file at once, so that a crash leaves nothing behind. It keeps its inode while open.
    let path = dir.join("trial");
    let create = |_| File::create(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
    let files = (0..TEST_WRITE_FILES).map(create).collect::<io::Result<Vec<_>>>();
    let mut files = files.map_err(|error| match error.kind() {
        io::ErrorKind::StorageFull => format!("files cannot be created, so inodes may have run out: {error}"),
        _ => format!("files cannot be created: {error}"),
    })?;
    let written = files[0].write_all(&vec![1; TRIAL_BYTES]).and_then(|()| files[0].sync_all());
    written.map_err(|error| format!("{TRIAL_BYTES} bytes cannot be written to a file: {error}"))
}

pub fn check_room(needed: u64, free: u64, reserve: u64) -> Result<(), String> {
    if needed == 0 || needed <= free.saturating_sub(reserve) {
        return Ok(());
    }
    Err(format!("{needed} more bytes do not fit: {free} are free on its disk, and {reserve} are reserved"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_arrives_must_fit_above_the_reserve() {
        assert_eq!(check_room(60, 100, 40), Ok(()));
        let refused = check_room(61, 100, 40).unwrap_err();
        assert!(
            ["61 more", "100 are free", "40 are reserved"].iter().all(|part| refused.contains(part)),
            "{refused}"
        );
        assert!(check_room(1, 10, 40).is_err());
        assert_eq!(check_room(0, 10, 40), Ok(()), "nothing is written");
    }

    #[test]
    fn a_refused_write_is_known_by_its_text() {
        let text = |code| io::Error::from_raw_os_error(code).to_string();
        for code in [libc::ENOSPC, libc::EDQUOT, libc::EFBIG, libc::EROFS] {
            assert!(is_write_refused(&text(code)), "{}", text(code));
        }
        assert!(!is_write_refused(&text(libc::EIO)) && !is_write_refused("Corruption: checksum mismatch"));
    }

    #[test]
    fn a_trial_needs_the_reserve_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check_writable(dir.path(), 0), Ok(()));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        assert!(check_writable(dir.path(), u64::MAX).unwrap_err().contains("bytes are free"));
    }

    #[test]
    fn free_space_is_asked_of_the_file_system_of_the_path() {
        assert!(free_bytes(Path::new("/")).unwrap() > 0);
        assert!(free_bytes(Path::new("/no/such/place")).is_err());
    }
}
