//! A key's own variables and host names, and its deletion.

mod commands;
mod limits;
mod reads;
mod records;
mod rules;

pub use commands::KeySettingsCommand;
pub use limits::*;
pub use reads::SettingsReads;
pub use records::KeySettings;

pub(crate) use rules::apply_key_settings;
