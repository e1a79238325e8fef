//! The tables of the replicated state: how rows are stored, encoded, read and written in a transaction.

pub mod clock;
pub mod codec;
mod kv;
mod limits;
mod members;
mod meta;
pub mod row_keys;
mod running_checksum;
mod state_error;
mod successors;
mod txn;
mod view;
mod wall_clock;

pub use kv::{MemState, ReadState, Row, Table, Writes, format_level};
pub use limits::*;
pub use members::MemberIdsRecord;
pub use meta::{
    AcceptedChecksum, ChecksumSplit, ChecksumsRecord, ClusterRecord, ProgressRecord, RestoredRecord,
};
pub use state_error::StateError;
pub use successors::{Outage, QuorumGap, RestoreOrigin, SuccessorsRecord, TermStart};
pub use txn::{Head, Position, Txn};
pub use view::View;
pub use wall_clock::WallClockRecord;

pub(crate) use kv::{each_row, name_of};
pub(crate) use limits::DAY_MS;
pub(crate) use running_checksum::seal;
pub(crate) use state_error::{count_down, damaged, ensure};
pub(crate) use view::text;
