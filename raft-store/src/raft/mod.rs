//! This crate's configuration of openraft, and the encoding of openraft's types.

pub mod encoding;
pub mod lanes;
pub mod lease;
pub mod proposal_queue;
pub mod responder;
pub mod role_changes;
pub mod stamper;
#[cfg(test)]
mod storage_suite_test;
pub mod types;
