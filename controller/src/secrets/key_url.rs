//! Tokens of key URLs, which outlive backends. Encrypted like [connection tokens](super::connection_token).

use super::connection_token::{KEY_URL, NotIssued, seal, unseal};
use holdfast_api::KeyConfig;
use holdfast_api::key_url::{PARAMETER, TOKEN_BYTES_MAX, host_name, label};
use holdfast_state::starts::Starter;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The content of a key URL's token. Most fields are those of a connection token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyToken {
    #[serde(rename = "k")]
    pub key: KeyConfig,
    #[serde(rename = "t")]
    pub template: String,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(rename = "a", default, skip_serializing_if = "Map::is_empty")]
    pub auth: Map<String, Value>,
    #[serde(rename = "s")]
    pub secret: String,
    /// The digest of the access token that requested the URL.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    #[serde(rename = "x")]
    pub expires_at_ms: u64,
    #[serde(rename = "i")]
    pub issued_index: u64,
}

impl KeyToken {
    /// Decrypts `token`. Returns `None` if this cluster did not issue it.
    pub fn read(secret: &[u8; 32], token: &str) -> Option<Self> {
        let token = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX)?;
        serde_json::from_slice(&unseal(secret, KEY_URL, token)?).ok()
    }

    pub fn starter(&self) -> Starter {
        let Self { issued_index, expires_at_ms, .. } = *self;
        Starter::Url { user: self.user.clone(), issuer: self.issuer.clone(), issued_index, expires_at_ms }
    }

    /// Returns the key URL under `domain`, with this token encrypted in its query.
    pub fn url(&self, secret: &[u8; 32], domain: &str) -> Result<String, NotIssued> {
        let text = serde_json::to_vec(self).map_err(|error| NotIssued(error.to_string()))?;
        let token = seal(secret, KEY_URL, &text)?;
        if token.len() > TOKEN_BYTES_MAX {
            let bytes = token.len();
            return Err(NotIssued(format!(
                "it would have {bytes} bytes, and a cookie holds {TOKEN_BYTES_MAX}; shorten key, user or auth"
            )));
        }
        Ok(format!("{}/?{PARAMETER}={token}", origin(&host(&self.key, domain))))
    }
}

/// Returns the origin for `host`. Uses HTTP only below `localhost`, where `Secure` cookies work without TLS.
pub fn origin(host: &str) -> String {
    let is_plain = host_name(host).ends_with(".localhost") && host.contains(':') && !host.ends_with(":443");
    format!("{}://{host}", if is_plain { "http" } else { "https" })
}

pub fn host(key: &KeyConfig, domain: &str) -> String {
    format!("{}.{domain}", label(key)).to_ascii_lowercase()
}
