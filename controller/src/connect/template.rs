//! The steps specific to a connect by template, and key URLs, which can also be issued without a connect.

use super::visitor::Visitor;
use super::{AsOf, check_json_bytes};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::secrets::ids;
use crate::secrets::key_url::KeyToken;
use holdfast_api::KeyConfig;
use holdfast_api::http::KEY_URL_TTL_MS;
use holdfast_api::templates::{KeyUrlInfo, KeyUrlRequest};
use holdfast_raft_store::ReadPoint;
use holdfast_state::entry::Refusal;
use holdfast_state::templates::{TemplateReads, TemplateRecord};

/// Longest `auth` of a key URL, in bytes of JSON. It is small because the URL's token must fit in a cookie.
const AUTH_BYTES_MAX: usize = 2048;

#[derive(Debug)]
pub(super) struct PlannedTemplate {
    pub(super) name: String,
    /// A copy of the template, whose `key_domain` is replaced by the domain that new key URLs use. The state
    /// machine reads the template again when it applies the command.
    pub(super) record: TemplateRecord,
}

impl PlannedTemplate {
    /// Reads the current version of template `name` for `key`. `point` must be a linearizable read.
    pub(super) fn read(app: &App, point: &ReadPoint, name: String, key: &KeyConfig) -> Result<Self, Failure> {
        let found = point.view.template_in(&key.namespace, &name)?;
        let mut record = found.ok_or_else(|| Refusal::NoSuchTemplate(name.clone()))?;
        let key_domain = record.template.key_domain.take();
        record.template.key_domain =
            key_domain.and_then(|domain| app.names.borrow().key_domains(domain).into_iter().next());
        Ok(Self { name, record })
    }

    /// Checks that a key URL can be issued, before a backend is started for it.
    pub(super) fn check(&self, key: &KeyConfig, visitor: &Visitor, ttl_ms: u64) -> Result<(), Failure> {
        let as_of = AsOf { now_ms: u64::MAX, index: u64::MAX };
        self.key_url(&[0; 32], key, visitor, ids::secret(), ttl_ms, as_of).map(drop)
    }

    pub(super) fn key_url(
        &self,
        token_secret: &[u8; 32],
        key: &KeyConfig,
        visitor: &Visitor,
        secret: String,
        ttl_ms: u64,
        as_of: AsOf,
    ) -> Result<KeyUrlInfo, Failure> {
        let Some(domain) = &self.record.template.key_domain else {
            let problem = format!(
                "needs a key_domain for a key URL, and {:?} has none; set `key_domain` in the template, or give the \
                 controllers a --default-key-domain, and then store the template again",
                self.name
            );
            return Err(Failure::invalid("template", problem));
        };
        check_json_bytes("auth", &visitor.auth, AUTH_BYTES_MAX)?;
        let token = KeyToken {
            key: key.clone(),
            template: self.name.clone(),
            user: visitor.user.clone(),
            auth: visitor.auth.clone(),
            secret,
            issuer: visitor.issuer.clone(),
            expires_at_ms: as_of.now_ms.saturating_add(ttl_ms),
            // Date the token no earlier than the template's creation, since older tokens are invalid.
            issued_index: as_of.index.max(self.record.first_version),
        };
        let url = token.url(token_secret, domain);
        let key_url = url.map_err(|error| Failure::bad_request(error.to_string()))?;
        Ok(KeyUrlInfo { key_url, expires_at: token.expires_at_ms })
    }
}

/// Issues a key URL without reading or starting its key. `issuer` is the digest of the caller's access token.
pub async fn issue_key_url(
    app: &App,
    request: KeyUrlRequest,
    issuer: Option<&str>,
) -> Result<KeyUrlInfo, Failure> {
    let KeyUrlRequest { name, namespace, tag, template, ttl_ms, user, auth, .. } = request;
    if !KEY_URL_TTL_MS.contains(&ttl_ms) {
        let problem = format!("must be {KEY_URL_TTL_MS:?} (a second to 30 days), got {ttl_ms}");
        return Err(Failure::invalid("ttl_ms", problem));
    }
    let visitor = Visitor { user, auth, token_ttl_ms: None, issuer: issuer.map(str::to_owned) };
    visitor.check()?;
    let key = KeyConfig { name, namespace, tag };
    let point = app.read(Consistency::Linearizable).await?;
    let template = PlannedTemplate::read(app, &point, template, &key)?;
    let as_of = AsOf { now_ms: point.now_ms, index: point.applied };
    template.key_url(&app.cluster().await?.token_secret, &key, &visitor, ids::secret(), ttl_ms, as_of)
}
