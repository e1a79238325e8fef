//! A key's files follow it from drone to drone: real processes with separate data directories, and a real S3 server.
//!
//! Every backend is a small database of numbered rows. Each wake checks that it finds exactly the rows that were acknowledged, and
//! adds one. Tests choose the drone by draining the others. Keys have a long ttl, so none expires and no home counts as lost because
//! the machine is busy; only a start that is to find its home lost asks for a short one.
//!
//! The tests of saves while a backend runs use a [`service::Service`] instead. Its clients write through a proxy, and every row that
//! they saw acknowledged must be there afterwards.

mod always;
mod applications;
mod backlog;
mod built_in;
mod checkpoints;
mod code_runtimes;
mod commands;
mod confinement;
mod database;
mod deploys;
mod exclude;
mod exec;
mod exec_callers;
mod exec_runtimes;
mod image;
pub(crate) mod key;
mod large;
mod losses;
mod lost_machines;
mod occasions;
mod ordinary_stores;
mod outages;
mod owners;
mod reboots;
mod responses;
mod room;
mod service;
mod shell;
pub(crate) mod site;
mod slow_disks;
mod steps;
mod stops;
mod store;
mod turns;
mod under_load;
pub(crate) mod visitor;
mod wakes;
