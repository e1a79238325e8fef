//! The commands that store, try, roll back and delete templates.

mod templates;
mod trials;

pub(crate) use templates::{delete_template, put_template, roll_back};
pub(crate) use trials::{end_trial, judge_trial, try_template};
