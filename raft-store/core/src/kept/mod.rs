//! Keys that the leader starts whenever they are free, and keys whose starts are suspended.

mod limits;
mod reads;
mod records;
mod rules;

pub use limits::*;
pub use records::{Due, Keep, KeyRules, StartQueue};
