//! The commands of `holdfast-drone`: run a drone, check the machine, or check new settings.

pub mod check;
pub mod check_settings;
mod defaults;
mod last_settings;
pub mod run;
