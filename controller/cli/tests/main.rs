//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod by_key;
mod commands;
mod consent;
mod dev;
mod drill;
mod files;
mod files_copies;
mod guesses;
mod lost;
mod printed;
mod rollout;
mod templates;
mod tokens;
mod waiting;
mod watch;
