//! The proxy between real sockets: controllers and backends that the tests play, and clients that write what they like.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is a failed test")]

mod always;
mod bad_input;
mod certificates;
mod closing;
mod common;
mod failover;
mod holding;
mod http2_limits;
mod key_urls;
mod origins;
mod peers;
mod prefix;
mod requests;
mod restart;
mod saved_streams;
mod saves;
mod shares;
mod take_over;
mod tls;
mod upgrades;
