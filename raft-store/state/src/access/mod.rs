//! Access tokens, and the revocation of the key URLs and connection tokens that they have issued.

mod limits;
mod reads;
mod records;
mod revocation_reads;
mod revocations;
mod tokens;

pub use limits::*;
pub use reads::AccessReads;
pub use records::{AccessTokenRecord, FIRST_ACCESS_TOKEN, KeyRevocation, issuer_id};
pub use revocation_reads::RevocationReads;

pub(crate) use revocations::{remember_deletion, revoke_key_tokens, sweep_key_revocations};
pub(crate) use tokens::{
    create_access_token, put_access_token, revoke_access_token, revoke_access_tokens, sweep_access_tokens,
};
