//! The format of saves: chunks, listings and manifests.

pub(crate) mod acl;
pub(crate) mod catalog;
pub(crate) mod chunk;
pub(crate) mod format1;
pub(crate) mod manifest;
pub(crate) mod retention;
pub(crate) mod tree;
