//! The names and addresses of members.

pub mod address;
pub mod naming;
