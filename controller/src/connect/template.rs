//! What a connect by template adds to any other: the template's placement, and the key URL.

use super::AsOf;
use super::visitor::Visitor;
use crate::error::Failure;
use crate::secrets::ids;
use crate::secrets::key_url::KeyToken;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_core::records::TemplateRecord;

/// Longest `auth` of a key URL, in bytes of JSON: its token becomes a cookie.
const AUTH_BYTES_MAX: usize = 2048;

#[derive(Debug)]
pub(super) struct PlannedTemplate {
    pub(super) name: String,
    /// The version that was read last. Apply reads it again.
    pub(super) record: TemplateRecord,
    pub(super) key_url_ttl_ms: Option<u64>,
    /// The digest of the caller's access token.
    pub(super) issuer: Option<String>,
}

impl PlannedTemplate {
    /// Refuses a key URL that cannot be issued, before anything is started for it.
    pub(super) fn check(&self, key: &KeyConfig, visitor: &Visitor) -> Result<(), Failure> {
        self.key_url(&[0; 32], key, visitor, ids::secret(), AsOf { now_ms: u64::MAX, index: u64::MAX })
            .map(drop)
    }

    /// The key URL and its expiry, if one was asked for.
    pub(super) fn key_url(
        &self,
        token_secret: &[u8; 32],
        key: &KeyConfig,
        visitor: &Visitor,
        secret: String,
        as_of: AsOf,
    ) -> Result<Option<(String, u64)>, Failure> {
        let Some(ttl_ms) = self.key_url_ttl_ms else { return Ok(None) };
        let Some(domain) = &self.record.template.key_domain else {
            let problem = format!(
                "needs a template with a key_domain, and {:?} has none; set `key_domain` in the template, or give the \
                 controllers a --default-key-domain, and then store the template again",
                self.name
            );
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
            expires_at_ms: as_of.now_ms.saturating_add(ttl_ms),
            issued_index: as_of.index,
        };
        let url = token.url(token_secret, domain);
        let url = url.map_err(|error| Failure::new(ApiErrorKind::InvalidRequest, error.to_string()))?;
        Ok(Some((url, token.expires_at_ms)))
    }
}
