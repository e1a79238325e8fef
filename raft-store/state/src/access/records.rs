//! The records of access tokens and revocations.

use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_types::AccessGrant;

/// Name of the access token with which a cluster is formed, or restored.
pub const FIRST_ACCESS_TOKEN: &str = "bootstrap";

appended_field!(AccessTokenRecord, templates: Option<Vec<String>>);

/// `access_tokens/{SHA-256 of the secret, hexadecimal}`: what the holder of the secret may do. The secret is random and long,
/// so no one finds it by its hash.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AccessTokenRecord {
    /// Unique. For people and for the audit log.
    pub name: String,
    pub grant: AccessGrant,
    pub created_at_ms: u64,
    pub expires_at_ms: Option<u64>,
    /// The only templates that it may use. It may then start nothing else.
    pub templates: Option<Vec<String>>,
}

appended_field!(KeyRevocation, closes_below: u64, issuer: Option<String>, deleted_at_index: u64);

/// `key_revocations/…`: voids a key's key URLs and connection tokens that were issued before a log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRevocation {
    pub index: u64,
    /// The time under which `key_revocation_ends` has it.
    pub forget_at_ms: u64,
    /// Controllers of 0.7 close only the connections of tokens that were issued before this log index. It is at most `index`.
    pub closes_below: u64,
    /// The [`issuer_id`] against whose quota it counts. `None` for an administrator's.
    pub issuer: Option<String>,
    /// The log index of the key's last deletion, or 0. Only the row without a user and an issuer has it.
    pub deleted_at_index: u64,
}

/// Identifies an access token as issuer of key URLs and connection tokens: its digest's first 16 hex digits.
pub fn issuer_id(digest: &str) -> &str {
    digest.get(..16).unwrap_or(digest)
}
