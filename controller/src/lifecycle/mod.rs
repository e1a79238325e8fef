//! The life of the process: restore, wait for a cluster, serve, wait for a disk that refuses writes.

pub mod disk_full;
pub mod initial_cluster;
pub mod join;
pub mod not_serving;
pub mod program;
pub mod restore;
pub mod serve;
pub mod waiting;
mod wall_clock;
