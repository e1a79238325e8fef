//! Stores a developer's directory as a template's code: a save of format 2 with only names, contents and
//! execute bits. Unlike a key's directory, it is trusted, so it is read by path and across mounts.

mod build;
mod rules;
mod source;

pub use source::CodeSource;
