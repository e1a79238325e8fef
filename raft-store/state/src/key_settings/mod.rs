//! A key's own environment variables and host names, and the deletion of a key.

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
