//! The controller's flags and settings.

mod addresses;
pub mod config;
pub mod expected;
pub mod key_hosts;
pub mod shared_settings;
