//! The commands that store, try, roll back and delete templates.

mod first_starts;
mod strikes;
mod templates;
mod trials;
mod unproven;

pub(crate) use first_starts::{judge_first_start, unpin_key};
pub(crate) use templates::{Rollback, delete_template, put_template, roll_back};
pub(crate) use trials::{end_trial, judge_trial, try_template};
pub(crate) use unproven::judge_unproven;
