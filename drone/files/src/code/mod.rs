//! Stores a developer's directory as the code of a template.
//!
//! The result is an ordinary save of format 2. Unlike a key's directory, this directory is trusted, so it is
//! read by path and across mounts. Only names, contents and execute bits are stored.

mod build;
mod rules;
mod source;

pub use source::CodeSource;
