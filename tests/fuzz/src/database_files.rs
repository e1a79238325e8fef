//! Our own readers of RocksDB's files, which look for damage in data directories and snapshots.

use crate::Seeds;
use crate::fixtures::files;
use holdfast_raft_store::fuzzed::{Found, check_table, examine, listed, masked_crc};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// A write-ahead log consists of blocks, and a block of fragments: checksum, length, kind and payload.
const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
/// The part of the first block that is left for the input.
const ROOM_BYTES: usize = 64;

/// Makes the checksums of all fragments fit, except those that are zero.
fn seal(mut log: &mut [u8]) {
    while let [_, _, _, _, low, high, ..] = *log
        && let Some((fragment, rest)) =
            log.split_at_mut_checked(HEADER_BYTES + usize::from(u16::from_le_bytes([low, high])))
    {
        if fragment[..4] != [0; 4] {
            let crc = masked_crc(0, &fragment[HEADER_BYTES - 1..]);
            fragment[..4].copy_from_slice(&crc.to_le_bytes());
        }
        log = rest;
    }
}

/// A log that is called torn is cut off there, and must be whole afterwards.
fn is_usable(log: &[u8]) -> bool {
    let found = examine(log);
    if let Ok(Found::Torn(at)) = found {
        assert_eq!(examine(&log[..at]), Ok(Found::Whole));
    }
    found.is_ok()
}

/// Also tries the input after a record that nearly fills a block, so that short inputs cross the end of one.
pub fn wal(input: &[u8]) -> bool {
    // 1 is the kind of a fragment that is a whole record.
    let mut long = vec![1; BLOCK_BYTES - ROOM_BYTES];
    let length = u16::try_from(long.len() - HEADER_BYTES).unwrap();
    long[4..6].copy_from_slice(&length.to_le_bytes());
    long.extend_from_slice(input);
    seal(&mut long);
    is_usable(&long) | is_usable(input)
}

pub fn wals() -> Seeds {
    [files("*.log"), files("*/MANIFEST-*")].concat()
}

/// Tries the input as a table, and as the list of blocks that lies behind a table's checksums.
pub fn table(input: &[u8]) -> bool {
    static FILE: LazyLock<File> = LazyLock::new(|| tempfile::tempfile_in("/dev/shm").unwrap());
    FILE.write_all_at(input, 0).unwrap();
    FILE.set_len(input.len() as u64).unwrap();
    check_table(format!("/proc/self/fd/{}", FILE.as_raw_fd()).as_ref()).is_ok() | listed(input).is_some()
}

pub fn tables() -> Seeds {
    files("*.sst")
}
