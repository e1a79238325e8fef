//! The background tasks of a running replica.

pub mod disk_watch;
pub mod leader_duties;
pub mod scrub;
pub mod successors;
