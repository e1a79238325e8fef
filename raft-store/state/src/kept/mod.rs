//! Keys that the leader starts whenever they are free, and keys whose starts are suspended.

mod limits;
mod reads;
mod records;
mod rules;

pub use limits::*;
pub use reads::KeptReads;
pub use records::{Due, Keep, KeyRules, StartQueue};

pub(crate) use rules::{
    await_next_version, change_rules, check_room_for_rule, drop_keep, end_back_off, is_kept, keep_key,
    kept_key_started, schedule_restart, suspend,
};
