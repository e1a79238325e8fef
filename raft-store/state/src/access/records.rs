use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_types::AccessGrant;

/// Name of the access token with which a cluster is formed, or restored.
pub const FIRST_ACCESS_TOKEN: &str = "bootstrap";

appended_field!(AccessTokenRecord, templates: Option<Vec<String>>);

/// `access_tokens/{SHA-256 of the secret, hexadecimal}`: the permissions of an access token. The secret is
/// long and random, so it cannot be recovered from its hash.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AccessTokenRecord {
    /// The token's unique name, shown to operators and in the audit log.
    pub name: String,
    pub grant: AccessGrant,
    pub created_at_ms: u64,
    pub expires_at_ms: Option<u64>,
    /// If set, the token may start backends only from these templates.
    pub templates: Option<Vec<String>>,
}

appended_field!(KeyRevocation, closes_below: u64, issuer: Option<String>, deleted_at_index: u64);

/// `key_revocations/…`: voids a key's key URLs and connection tokens that were issued before a log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRevocation {
    pub index: u64,
    /// When the sweep deletes this revocation. The index `key_revocation_ends` lists it under this time.
    pub forget_at_ms: u64,
    /// Proxies of release 0.7 close the connections whose token was issued before this log index. Later
    /// releases still write the field, but no proxy of theirs reads it. It never exceeds `index`.
    pub closes_below: u64,
    /// The [`issuer_id`] whose quota the revocation counts against. `None` if an administrator made it.
    pub issuer: Option<String>,
    /// The log index of the key's last deletion, or 0. Set only in the revocation that covers the whole key,
    /// which names no user and no issuer.
    pub deleted_at_index: u64,
}

/// Returns the id by which key URLs and connection tokens name the access token that issued them.
pub fn issuer_id(digest: &str) -> &str {
    digest.get(..16).unwrap_or(digest)
}
