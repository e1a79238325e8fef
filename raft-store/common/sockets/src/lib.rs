//! Local TCP sockets: finds the user who owns a connection's peer, and reserves ports for one user.

mod diag;
mod owner;
mod ports;

pub use diag::SocketDiag;
pub use owner::{check_owners_are_known, is_from_owner};
pub use ports::{bind, listen, reserve};
