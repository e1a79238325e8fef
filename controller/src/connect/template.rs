//! What a connect by template adds to any other: the template's placement, and the key URL.

use super::visitor::Visitor;
use crate::error::Failure;
use crate::secrets::ids;
use crate::secrets::key_url::KeyToken;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_core::records::Template;

/// Longest `auth` of a key URL, in bytes of JSON: its token becomes a cookie.
const AUTH_BYTES_MAX: usize = 2048;

#[derive(Debug)]
pub(super) struct PlannedTemplate {
    pub(super) name: String,
    /// The version that was read last. Apply takes the newest.
    pub(super) template: Template,
    pub(super) key_url_ttl_ms: Option<u64>,
    /// The digest of the caller's access token.
    pub(super) issuer: Option<String>,
}

impl PlannedTemplate {
    /// Refuses a key URL that cannot be issued, before anything is started for it.
    pub(super) fn check(&self, key: &KeyConfig, visitor: &Visitor) -> Result<(), Failure> {
        self.key_url(&[0; 32], key, visitor, ids::secret(), (u64::MAX, u64::MAX)).map(drop)
    }

    /// The key URL and its expiry, if one was asked for. It is issued at this cluster time and log index.
    pub(super) fn key_url(
        &self,
        token_secret: &[u8; 32],
        key: &KeyConfig,
        visitor: &Visitor,
        secret: String,
        (now_ms, issued_index): (u64, u64),
    ) -> Result<Option<(String, u64)>, Failure> {
        let Some(ttl_ms) = self.key_url_ttl_ms else { return Ok(None) };
        let Some(domain) = &self.template.key_domain else {
            let problem = format!("needs a template with a key_domain, and {:?} has none", self.name);
            return Err(Failure::invalid("key_url_ttl_ms", problem));
        };
        visitor.check_auth_bytes(AUTH_BYTES_MAX)?;
        let token = KeyToken {
            key: key.clone(),
            template: self.name.clone(),
            user: visitor.user.clone(),
            auth: visitor.auth.clone(),
            secret,
            issuer: self.issuer.clone(),
            expires_at_ms: now_ms.saturating_add(ttl_ms),
            issued_index,
        };
        let url = token.url(token_secret, domain);
        let url = url.map_err(|error| Failure::new(ApiErrorKind::InvalidRequest, error.to_string()))?;
        Ok(Some((url, token.expires_at_ms)))
    }
}
