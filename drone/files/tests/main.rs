//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod acls;
mod archives;
mod checkouts;
mod checkpoints;
mod code;
mod common;
mod damage;
mod directories;
mod forged_pages;
mod format;
mod generations;
mod live;
mod ordinary_stores;
mod random;
mod rollbacks;
mod saves;
mod slow_link;
mod store;
mod transfers;
