//! Uploads, downloads, copies and garbage-collects saves.

pub(crate) mod base;
pub(crate) mod checkout;
pub(crate) mod collect;
pub(crate) mod complete;
pub(crate) mod disk;
pub(crate) mod download;
pub(crate) mod fetch;
pub(crate) mod finish;
pub(crate) mod fork;
pub(crate) mod history;
pub(crate) mod packer;
pub(crate) mod upload;
