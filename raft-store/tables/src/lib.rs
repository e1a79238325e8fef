//! The tables of the replicated state: how rows are stored, encoded, read, and written in a transaction.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! The state is a set of ordered [tables](Table) behind the trait [`ReadState`]: RocksDB on a replica, a `BTreeMap` in tests. A log
//! entry writes into a [`Txn`], which the replica commits as one batch. [`codec`] has the format of rows and the format levels, and
//! [`clock`] the cluster's time. The crate also has the records of the whole cluster, which every entry reads.

pub mod clock;
pub mod codec;
mod kv;
mod limits;
mod members;
mod meta;
pub mod old_levels;
pub mod row_keys;
mod running_checksum;
mod state_error;
mod successors;
mod txn;
mod view;
mod wall_clock;

pub use kv::{
    ConsistentState, MemState, ReadState, Row, Table, Writes, each_row, follow, format_level, name_of,
};
pub use limits::*;
pub use members::MemberIdsRecord;
pub use meta::{
    AcceptedChecksum, ChecksumSplit, ChecksumsRecord, ClusterRecord, ProgressRecord, RestoredRecord,
};
pub use running_checksum::seal;
pub use state_error::{StateError, count_down, damaged, ensure};
pub use successors::{OUTAGE_MS_MIN, Outage, QuorumGap, RestoreOrigin, SuccessorsRecord, TermStart};
pub use txn::{Head, Position, Txn};
pub use view::{View, key_of, text};
pub use wall_clock::WallClockRecord;
