//! What both databases of a replica share, and what they check that RocksDB does not.

pub mod database;
pub mod health;
pub mod open_files;
pub mod options;
pub mod sst_check;
pub mod wal_check;
