//! The flags of a controller, and what follows from them.

pub mod config;
pub mod expected;
