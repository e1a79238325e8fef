//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod access_tokens;
mod alarm_commands;
mod alarms;
mod bounds;
mod checkpoints;
mod checksum_split;
mod code;
mod codec;
mod common;
mod copies;
mod dump;
mod files_commands;
mod format_level;
mod guards;
mod key_events;
mod key_settings;
mod key_versions;
mod kv;
mod lease_pages;
mod lock_rounds;
mod lost_drones;
mod machine_commands;
mod model;
mod own_leases;
mod placement;
mod racing_reads;
mod recorded_logs;
mod replicas;
mod restored;
mod rounds;
mod scripts;
mod show;
mod successors;
mod tally;
mod tenants;
mod time_limits;
mod tls_commands;
mod tls_orders;
mod undo;
mod versions;
