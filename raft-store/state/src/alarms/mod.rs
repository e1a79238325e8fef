//! Alarms, which start a key at a given wall-clock time.

mod apply;
mod commands;
mod limits;
mod reads;
mod records;
mod rules;
mod unsaved;
mod writes;

pub use commands::AlarmCommand;
pub use limits::*;
pub use reads::{AlarmReads, AlarmResults};
pub use records::{AlarmCounts, AlarmRecord, LaterAlarm, UnsavedAlarm};

pub(crate) use apply::{apply_alarm, unkeep_key};
pub(crate) use rules::{finish_alarm, has_rung, is_awake_for_alarm};
pub(crate) use unsaved::{cancel_unsaved_alarm, settle_unsaved_alarm};
pub(crate) use writes::{replace_alarm, void_alarms};
