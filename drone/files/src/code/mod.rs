//! Stores a developer's directory as the code of a template.
//!
//! The result is an ordinary save of format 2. Unlike a key's directory, this one belongs to the caller, so
//! it is read by path and across mounts, and only its names, contents and execute bits count.

mod build;
mod rules;
mod source;

pub use source::CodeSource;
