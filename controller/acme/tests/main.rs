//! Orders against a mock CA, for what Debian's Pebble lacks: renewal information and rate limits.

#![allow(clippy::unwrap_used)]

mod mock_ca;
mod orders;
