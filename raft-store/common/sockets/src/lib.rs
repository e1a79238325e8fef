//! TCP sockets on this machine: which user owns the other end of a connection, and ports that are reserved for one user.
//!
//! This crate is an unpublished part of the programs, and its items may change.

mod diag;
mod owner;
mod ports;

pub use diag::SocketDiag;
pub use owner::{check_owners_are_known, is_from_owner};
pub use ports::{bind, listen, reserve};
