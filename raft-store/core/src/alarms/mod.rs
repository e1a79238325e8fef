//! Alarms, which start a key at a time of the wall clock.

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
pub use reads::AlarmResults;
pub use records::{AlarmCounts, AlarmRecord, LaterAlarm, UnsavedAlarm};
