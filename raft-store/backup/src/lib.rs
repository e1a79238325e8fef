//! Writes, reads and checks backup files. The command line uses this crate without Raft and RocksDB.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//! "HFBACKUP"  format: u32 LE
//! frame*      {length: u32 LE}{crc32 of the payload: u32 LE}{payload}
//!   payload   1 {Header}      first; holdfast_tables::codec
//!             2 {row*}        any number: {table: u8}{key length: u32 LE}{value length: u32 LE}{key}{value}
//!             3 {Trailer}     last; holdfast_tables::codec; nothing follows
//! ```
//!
//! The rows are those of the replicated state ([`holdfast_tables`]), in the order of tables and keys. So two backups of one
//! log index differ only in the header, whichever replicas made them.
//!
//! Invariants:
//!
//! 1. A file that is cut off, too long, or has a changed bit anywhere is refused, and the error says where. Each frame has a
//!    checksum; the trailer has the SHA-256 of everything before it and the number of rows.
//! 2. Reading needs memory for one frame, never for the file.
//! 3. A header that contradicts the rows is refused.
//! 4. A program that is too old for a backup reports that. A backup that lacks a table is still complete.
//! 5. Backups of [`format0`] are read too.

mod files;
pub mod format0;
mod inspect;
mod reader;
mod settings;
mod writer;

pub use files::each_files_record;
pub use inspect::{Summary, inspect};
pub use reader::{BackupError, Reader};
pub use settings::differing_settings;
pub use writer::Writer;

use bincode::{Decode, Encode};
use holdfast_tables::Table;
use holdfast_tables::codec::OneVersion;
use holdfast_types::LeaseConfig;
use std::collections::BTreeMap;

pub const MAGIC: [u8; 8] = *b"HFBACKUP";
pub const FORMAT: u32 = 1;
/// The size at which a frame is closed. A single larger row makes a larger frame.
pub const FRAME_BYTES: usize = 256 << 10;
/// The size limit of a frame's payload. It exceeds the largest record, so a longer frame is corrupt.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

const FRAME_HEADER_BYTES: usize = 8;
const ROW_HEADER_BYTES: usize = 9;
const KIND_HEADER: u8 = 1;
const KIND_ROWS: u8 = 2;
const KIND_TRAILER: u8 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub table: Table,
    pub key: Vec<u8>,
    pub value: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Header {
    pub cluster_id: String,
    /// Id of the member that made the backup.
    pub member: u64,
    /// Log index of the last applied entry.
    pub index: u64,
    pub term: u64,
    pub cluster_time_ms: u64,
    /// When the backup was made, by the wall clock of `member`. For display only.
    pub made_at_ms: u64,
    /// Peer addresses by member id.
    pub members: BTreeMap<u64, String>,
    pub voters: Vec<u64>,
    pub lease: LeaseConfig,
    pub keys_held: u64,
    /// Running checksum at `index`, the same on every replica.
    pub state_checksum: u64,
    pub program: String,
    /// Format level of the state ([`holdfast_tables::codec`]).
    pub format_level: u32,
    /// The tables' names by number, so that a program can report tables that it does not know.
    pub tables: BTreeMap<u8, String>,
}

impl OneVersion for Header {}

/// The content of the last frame.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Trailer {
    /// SHA-256 of every byte before this frame.
    pub sha256: [u8; 32],
    pub rows: u64,
}

impl OneVersion for Trailer {}

#[cfg(test)]
mod tests;
