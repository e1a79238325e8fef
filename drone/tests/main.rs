//! What this crate does for others, tested from outside. One program for all of it: each further one would be compiled and
//! linked with everything below it once more.

#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod adoption;
mod backend_socket;
mod check_settings;
mod common;
mod condition;
mod conversation;
mod disk;
mod docker;
mod docker_adoption;
mod docker_condition;
mod docker_engine;
mod docker_faults;
mod docker_forgetful;
mod docker_pull;
mod docker_support;
mod docker_unseen;
mod exit;
mod failing_leader;
mod flags;
mod guard;
mod guard_faults;
mod guard_program;
mod intentions;
mod isolation;
mod liveness;
mod mounts;
mod newer;
mod output;
mod own_network;
mod podman;
mod proof_of_end;
mod readiness;
mod resource_limits;
mod sandbox;
mod skew;
mod stalls;
mod start_errors;
mod stderr;
mod supervision;
mod uncertain_ends;
mod unreadable_proc;
mod words;
mod wrong_clocks;
