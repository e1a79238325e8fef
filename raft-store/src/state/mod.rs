//! The storage of the state that committed entries produce.

pub mod activity;
pub mod bulk;
#[cfg(test)]
mod checkpoint_test;
mod compaction_pace;
mod database;
pub mod directory;
pub mod entry;
pub mod format_file;
#[cfg(test)]
mod formats_test;
pub mod handle;
mod hot_rows;
pub mod memory;
#[cfg(test)]
mod new_actions_test;
pub mod read_only;
mod scan_lower_bounds;
#[cfg(test)]
mod scan_lower_bounds_test;
pub mod wakeups;
mod write_buffer;
