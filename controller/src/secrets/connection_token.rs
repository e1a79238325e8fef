//! Connection tokens, which lead a proxy to a backend.
//!
//! An *issued* token belongs to one connect. It is self-contained, so issuing it needs no log entry:
//!
//! ```text
//!   token = base64url( version: 1 byte ‖ nonce: 24 bytes ‖ XChaCha20-Poly1305(payload: JSON) )
//! ```
//!
//! The key is the cluster's replicated secret, so every controller reads the tokens of the others, and no one else learns
//! user and `auth` from them or can change them. Nonces of this length can be random.
//!
//! A *static* token belongs to a backend, whose record has it: `s.BACKEND.SECRET`.

use crate::secrets::ids;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chacha20poly1305::aead::{Aead, KeyInit, Payload as Sealed};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

/// Version of this layout, and the first byte of a token.
const VERSION: u8 = 2;
/// First byte of an encrypted listing cursor.
const POSITION: u8 = 128;
/// First byte of the token of a key URL.
pub(super) const KEY_URL: u8 = 3;
const NONCE_BYTES: usize = 24;
/// Prefix of static tokens, as in Plane. No other token can begin with it.
const STATIC_PREFIX: &str = "s.";
/// Maximum size of a connect's `auth` as JSON. It is small, since `auth` is carried in every URL's token.
pub const AUTH_BYTES_MAX: usize = 4096;
pub const TOKEN_BYTES_MAX: usize = 8192;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    #[serde(rename = "b")]
    pub backend_id: String,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Application data that is passed to the backend with each request.
    #[serde(rename = "a", default, skip_serializing_if = "Map::is_empty")]
    pub auth: Map<String, Value>,
    /// Proves to the backend that a request came through a proxy.
    #[serde(rename = "s")]
    pub secret: String,
    /// The [`holdfast_state::access::issuer_id`] of the caller's access token. `None` before release 0.4.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Expiry, in milliseconds of cluster time.
    #[serde(rename = "x")]
    pub expires_at_ms: u64,
    /// The log index at which the token was issued. A later revocation voids it.
    #[serde(rename = "i")]
    pub issued_index: u64,
}

/// A parsed token. An issued token is authenticated, but only the state says whether it is still valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Token {
    Issued(Payload),
    /// A token that claims to be this backend's static token. Verify it with [`is_same`].
    Static {
        backend_id: String,
    },
}

impl Token {
    pub fn backend_id(&self) -> &str {
        match self {
            Self::Issued(payload) => &payload.backend_id,
            Self::Static { backend_id } => backend_id,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the token cannot be created: {0}")]
pub struct NotIssued(pub(super) String);

pub fn issue(secret: &[u8; 32], payload: &Payload) -> Result<String, NotIssued> {
    let text = serde_json::to_vec(payload).map_err(|error| NotIssued(error.to_string()))?;
    seal(secret, VERSION, &text)
}

/// Encrypts `text`. The `kind` byte is authenticated, so the result cannot be read as another kind.
pub(super) fn seal(secret: &[u8; 32], kind: u8, text: &[u8]) -> Result<String, NotIssued> {
    let nonce: [u8; NONCE_BYTES] = rand::random();
    let sealed = XChaCha20Poly1305::new(&(*secret).into())
        .encrypt(&XNonce::from(nonce), Sealed { msg: text, aad: &[kind] })
        .map_err(|error| NotIssued(error.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode([&[kind], &nonce[..], &sealed].concat()))
}

pub(super) fn unseal(secret: &[u8; 32], kind: u8, sealed: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
    let (_, rest) = bytes.split_first().filter(|(first, _)| **first == kind)?;
    let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
    XChaCha20Poly1305::new(&(*secret).into())
        .decrypt(&XNonce::from(*nonce), Sealed { msg: sealed, aad: &[kind] })
        .ok()
}

/// Encrypts a listing's cursor, because it may reveal the id of another client's backend.
pub fn seal_position(secret: &[u8; 32], position: &str) -> Result<String, NotIssued> {
    seal(secret, POSITION, position.as_bytes())
}

pub fn unseal_position(secret: &[u8; 32], sealed: &str) -> Option<String> {
    String::from_utf8(unseal(secret, POSITION, sealed)?).ok()
}

pub fn new_static(backend_id: &str) -> String {
    format!("{STATIC_PREFIX}{backend_id}.{}", ids::secret())
}

/// Parses a token. Returns `None` if it is malformed, or was issued by another cluster.
pub fn read(secret: &[u8; 32], token: &str) -> Option<Token> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    if let Some(rest) = token.strip_prefix(STATIC_PREFIX) {
        let (backend_id, _) = rest.split_once('.')?;
        return Some(Token::Static { backend_id: backend_id.to_owned() });
    }
    serde_json::from_slice(&unseal(secret, VERSION, token)?).ok().map(Token::Issued)
}

/// Compares two secrets by their hashes, so that the timing reveals nothing about them.
pub fn is_same(one: &str, other: &str) -> bool {
    Sha256::digest(one) == Sha256::digest(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload() -> Payload {
        Payload {
            backend_id: "ba-1".into(),
            user: Some("ann".into()),
            auth: serde_json::from_str(r#"{"role":"ä"}"#).unwrap(),
            secret: "secret".into(),
            issuer: None,
            expires_at_ms: 1_000,
            issued_index: 7,
        }
    }

    #[test]
    fn a_token_is_read_by_its_cluster_and_says_nothing_to_others() {
        let token = issue(&[7; 32], &payload()).unwrap();
        assert_eq!(read(&[7; 32], &token), Some(Token::Issued(payload())));
        assert_eq!(read(&[8; 32], &token), None);
        let bytes = URL_SAFE_NO_PAD.decode(&token).unwrap();
        for hidden in ["ann", "role", "secret", "ba-1"] {
            assert!(!bytes.windows(hidden.len()).any(|part| part == hidden.as_bytes()), "{hidden}");
        }
        assert_ne!(issue(&[7; 32], &payload()).unwrap(), token, "the nonce is random");
    }

    #[test]
    fn a_position_is_hidden_and_is_no_token() {
        let sealed = seal_position(&[7; 32], "ba-other").unwrap();
        assert_eq!(unseal_position(&[7; 32], &sealed).as_deref(), Some("ba-other"));
        assert!(!URL_SAFE_NO_PAD.decode(&sealed).unwrap().windows(8).any(|part| part == b"ba-other"));
        assert_eq!(read(&[7; 32], &sealed), None);
        assert_eq!(unseal_position(&[7; 32], &issue(&[7; 32], &payload()).unwrap()), None);
    }

    #[test]
    fn a_changed_or_cut_token_is_none() {
        let token = issue(&[7; 32], &payload()).unwrap();
        let bytes = URL_SAFE_NO_PAD.decode(&token).unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(read(&[7; 32], &URL_SAFE_NO_PAD.encode(changed)), None, "byte {at}");
            assert_eq!(read(&[7; 32], &URL_SAFE_NO_PAD.encode(&bytes[..at])), None, "{at} bytes");
        }
        for garbage in ["", "a", "!!!", "s.", "s.a", &"A".repeat(TOKEN_BYTES_MAX + 1), &"s.a.".repeat(3000)] {
            assert_eq!(read(&[7; 32], garbage), None);
        }
    }

    #[test]
    fn a_static_token_names_its_backend() {
        let token = new_static("ba-1");
        assert!(token.starts_with("s.ba-1.") && token.len() > 32, "{token}");
        assert_eq!(read(&[7; 32], &token), Some(Token::Static { backend_id: "ba-1".into() }));
        assert!(is_same(&token, &token.clone()) && !is_same(&token, &new_static("ba-1")));
    }

    #[test]
    fn the_longest_token_is_within_the_bound() {
        let auth = Map::from_iter([("k".to_owned(), Value::String("x".repeat(AUTH_BYTES_MAX - 8)))]);
        let user = Some("\"".repeat(holdfast_api::limits::USER_BYTES_MAX));
        let secret = ids::secret();
        let backend_id = "x".repeat(holdfast_api::limits::NAME_BYTES_MAX);
        let (expires_at_ms, issued_index) = (u64::MAX, u64::MAX);
        let issuer = Some("0".repeat(16));
        let payload = Payload { backend_id, user, auth, secret, issuer, expires_at_ms, issued_index };
        let token = issue(&[7; 32], &payload).unwrap();
        assert!(token.len() <= TOKEN_BYTES_MAX, "{}", token.len());
    }
}
