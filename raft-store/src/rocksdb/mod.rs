//! RocksDB options shared by the log and the state, and integrity checks that RocksDB lacks.

pub mod database;
pub mod health;
pub mod open_files;
pub mod options;
pub mod sst_check;
pub mod wal_check;
