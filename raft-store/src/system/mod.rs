//! The operating system's facilities that a replica uses: threads, clocks and durable files.

pub mod background;
pub mod boot_clock;
pub mod disk_fitness;
pub mod disk_space;
pub mod files;
pub mod io_timing;
pub mod lifetime;
pub mod raft_thread;
