//! The messages of a snapshot transfer.

use crate::raft::encoding::{WireSnapshotMeta, WireVote};
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::time::Duration;

impl OneVersion for SnapshotHeader {}
impl OneVersion for SnapshotBegin {}
impl OneVersion for SnapshotReply {}

pub const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// A snapshot transfer is aborted after this long without progress.
pub const SNAPSHOT_STALL: Duration = Duration::from_secs(20);

/// The first frame after the hello. The receiver responds with [`SnapshotReply::Go`]. Then follow a
/// [`SnapshotBegin`] and the chunks of all files in order, each `{crc32: u32 LE}{bytes}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotHeader {
    pub vote: WireVote,
    pub meta: WireSnapshotMeta,
    pub files: Vec<(String, u64)>,
}

impl SnapshotHeader {
    pub fn bytes_after(&self, file: usize, offset: u64) -> u64 {
        let rest = self.files.iter().skip(file).fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
        rest.saturating_sub(offset)
    }
}

/// The position from which the sender transmits: the receiver's resume point, or the very start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotBegin {
    pub file: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SnapshotReply {
    Installed(WireVote),
    Failed(String),
    /// Tells the sender to go ahead. The receiver already has `file` whole files, and `offset` bytes of the
    /// next with the CRC-32 `crc`.
    Go {
        file: u64,
        offset: u64,
        crc: u32,
    },
}
