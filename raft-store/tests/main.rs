//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod backups;
mod checksums;
mod cluster;
mod common;
mod disks;
mod export;
mod format_level;
mod hand_over;
mod reads;
mod snapshots;
mod successors;
mod tls;
