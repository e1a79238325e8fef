//! What the tests of several crates need from the machine they run on.
//!
//! This crate is unpublished test code, and its items may change.

#![allow(clippy::expect_used, reason = "a test may panic")]

mod dev_ports;
pub mod http;
mod public_program;
mod skip;
mod stop;
mod target_dir;

pub use dev_ports::dev_base_port;
pub use public_program::public_program;
pub use skip::{lacks_root, skip};
pub use stop::wait_until_stopped;
pub use target_dir::target_dir;
