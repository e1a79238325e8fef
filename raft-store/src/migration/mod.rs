//! Opens what earlier releases stored.

pub mod old_directory;
