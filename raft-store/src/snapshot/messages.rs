//! What passes between sender and receiver of a snapshot.

use crate::raft::encoding::{WireSnapshotMeta, WireVote};
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::time::Duration;

impl OneVersion for SnapshotHeader {}
impl OneVersion for SnapshotBegin {}
impl OneVersion for SnapshotReply {}

/// Bytes of one chunk of a snapshot.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// A snapshot transfer without progress for this long is given up.
pub const SNAPSHOT_STALL: Duration = Duration::from_secs(20);

/// First frame of a snapshot after the hello. The receiver answers with [`SnapshotReply::Go`]; then comes a
/// [`SnapshotBegin`], and from there on the chunks of all files in order: `{crc32: u32 LE}{bytes}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotHeader {
    pub vote: WireVote,
    pub meta: WireSnapshotMeta,
    pub files: Vec<(String, u64)>,
}

impl SnapshotHeader {
    /// Bytes of the snapshot from `offset` in the file with this number on.
    pub fn bytes_after(&self, file: usize, offset: u64) -> u64 {
        let rest = self.files.iter().skip(file).fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
        rest.saturating_sub(offset)
    }
}

/// Where the sender of a snapshot begins: at the place the receiver named, or at the start of the first file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotBegin {
    pub file: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SnapshotReply {
    Installed(WireVote),
    Failed(String),
    /// What is there already: this many whole files, this much of the next, and the CRC-32 of all of it.
    Go {
        file: u64,
        offset: u64,
        crc: u32,
    },
}
