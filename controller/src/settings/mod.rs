//! The flags of a controller, and what follows from them.

mod addresses;
pub mod config;
pub mod expected;
pub mod key_hosts;
pub mod shared_settings;
