//! The cluster itself: its formation, format level and checksums, and the clusters restored from its backups.

mod checksum_split;
pub mod checksums;
mod commands;
mod form;
mod format_level;
mod successors;

pub use commands::{FormCluster, SuccessorCommand};

pub(crate) use checksum_split::{accept_checksum, note_checksum_split};
pub(crate) use form::{form_cluster, raise_max_ttl};
pub(crate) use format_level::raise_format_level;
pub(crate) use successors::apply_successor;
