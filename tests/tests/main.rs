//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod abuse;
mod access;
mod alarms;
mod api;
mod backup;
mod cli;
mod clients;
mod clocks;
mod compose;
mod console;
mod damage;
mod decoders;
mod dev;
mod disks;
mod drill;
mod embedding;
mod examples;
mod failover;
mod faults;
mod fencing;
mod files;
mod fleet;
mod forming;
mod harness;
mod hogs;
mod hostile_page;
mod hosts;
mod input;
mod keys;
mod limits;
mod lock_scenarios;
mod machines;
mod majority;
mod members;
mod monitoring;
mod operating;
mod operator;
mod overload;
mod plane;
mod power_loss;
mod proxy;
mod reconnect;
mod reference;
mod renewal;
mod reuse;
mod run;
mod schedules;
mod support;
mod templates;
mod tidy;
mod tls;
mod torture;
mod ttl;
mod upgrade;
mod watch;
