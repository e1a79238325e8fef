//! Access tokens, and the revocation of what they have issued.

mod limits;
mod reads;
mod records;
mod revocation_reads;
mod revocations;
mod tokens;

pub use limits::*;
pub use records::{AccessTokenRecord, FIRST_ACCESS_TOKEN, KeyRevocation, issuer_id};
