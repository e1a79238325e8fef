//! Helpers shared by several commands. Nothing here depends on a command.

mod args;
pub(crate) mod certificates;
mod clock;
mod confirm;
mod error;
pub(crate) mod format;
pub(crate) mod http;
pub(crate) mod interrupt;
pub(crate) mod listing;
pub(crate) mod local_files;
mod output;
mod programs;
pub(crate) mod progress;
mod requests;
pub(crate) mod saves;
pub(crate) mod sharing;
pub(crate) mod stores;

pub(crate) use args::{ANY_MS, KeyArgs, json_object};
pub(crate) use clock::{Clock, cluster_now, elapsed_ms};
pub(crate) use confirm::{ask_number, ask_value, confirm};
pub(crate) use error::{CliError, MACHINE_CONFIG, advice_if_unreachable, failed, usage};
pub(crate) use output::{Cell, Out, fields, table};
pub(crate) use programs::sibling_program;
pub(crate) use requests::{
    adjusted, every, find_leader, if_found, if_readable, known_key, leader_of, lock_request, wait_until,
};
