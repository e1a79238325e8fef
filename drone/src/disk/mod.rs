//! The drone's data directory, and how it is read and written.

pub mod data_dir;
pub mod data_id;
pub mod disk_tasks;
pub mod earlier_guards;
pub mod small_files;
