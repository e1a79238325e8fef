//! Imports and exports tar archives.

pub(crate) mod decompress;
pub(crate) mod export;
pub(crate) mod file_type;
pub(crate) mod import;
pub(crate) mod tar_reader;
