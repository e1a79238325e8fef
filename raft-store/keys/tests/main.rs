//! The rules of keys, tested without the platform. One program for all of it, so that it is linked only once.

#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test may panic")]

mod harness;
mod model;
mod random;
mod scripts;
mod toy_platform;
