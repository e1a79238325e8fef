//! The memory and ports that this machine has for backends.

pub mod memory;
pub mod ports;
