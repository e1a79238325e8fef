//! What a running replica does by itself.

pub mod disk_watch;
pub mod leader_duties;
pub mod scrub;
pub mod successors;
