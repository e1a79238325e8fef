//! Free space of a file system.

use crate::system::raft_thread::may_wait_for_disk;
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Disk space to keep free unless told otherwise, in bytes.
pub const DISK_RESERVE_BYTES_DEFAULT: u64 = 64 << 20;
/// A full disk has room again once this percentage of the reserve is free, so that its status does not flap.
pub const ROOM_PERCENT: u64 = 125;

/// Free bytes of the file system that holds `path`, for processes without privileges.
#[track_caller]
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    may_wait_for_disk();
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: all zeroes is a valid statvfs; the path ends with a zero byte; the kernel fills in what we own.
    let (code, stat) = unsafe {
        let mut stat: libc::statvfs = std::mem::zeroed();
        (libc::statvfs(path.as_ptr(), &raw mut stat), stat)
    };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }
    #[allow(clippy::useless_conversion, clippy::unnecessary_cast, reason = "their types differ by platform")]
    Ok((stat.f_bavail as u64).saturating_mul(stat.f_frsize as u64))
}

/// Whether an error of RocksDB or the system means that the disk is full. RocksDB passes errors on as text.
pub fn is_out_of_space(reason: &str) -> bool {
    ["No space left on device", "Disk quota exceeded", "NoSpace"].iter().any(|text| reason.contains(text))
}

/// Whether a disk that was full has room again to run on.
pub fn has_room(dir: &Path, reserve: u64) -> io::Result<bool> {
    // Without any reserve there still must be something to write a first block to.
    let enough = (reserve.saturating_mul(ROOM_PERCENT) / 100).max(1 << 20);
    Ok(free_bytes(dir)? >= enough)
}

/// Refuses to write `needed` bytes more if that would take from the reserve. Pure.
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
    fn errors_of_a_full_disk_are_known_by_their_text() {
        assert!(is_out_of_space("IO error: No space left on device: While appending to file: /x/000004.log"));
        assert!(!is_out_of_space("Corruption: checksum mismatch"));
        let full = io::Error::from_raw_os_error(libc::ENOSPC).to_string();
        assert!(is_out_of_space(&full), "{full}");
    }

    #[test]
    fn free_space_is_asked_of_the_file_system_of_the_path() {
        assert!(free_bytes(Path::new("/")).unwrap() > 0);
        assert!(free_bytes(Path::new("/no/such/place")).is_err());
    }
}
