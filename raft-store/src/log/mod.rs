//! The Raft log and the vote.

#[cfg(test)]
mod group_commit_test;
#[cfg(test)]
mod purge_test;
mod storage;
pub mod store;
pub mod tables;
mod tail;
mod writer;
