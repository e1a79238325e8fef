//! What several commands use. Nothing in here uses a command.

pub(crate) mod args;
pub(crate) mod clock;
pub(crate) mod confirm;
pub(crate) mod error;
pub(crate) mod format;
pub(crate) mod interrupt;
pub(crate) mod listing;
pub(crate) mod output;
pub(crate) mod programs;
pub(crate) mod progress;
pub(crate) mod template_config;
