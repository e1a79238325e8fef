//! The cluster itself: its formation, format level, checksums and successors.

mod checksum_split;
pub mod checksums;
mod commands;
mod form;
mod format_level;
mod successors;

pub use commands::{FormCluster, SuccessorCommand};
