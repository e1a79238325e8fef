//! Reads the output of backends, and sends it to controllers.

pub mod log_readers;
pub mod output_reader;
