//! The authenticated caller of a request, and its permissions.

use crate::app::{App, Consistency};
use crate::error::{Failure, shortened};
use crate::wakeups::Topic;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use holdfast_api::{AccessGrant, AccessRole};
use holdfast_state::access::AccessReads;
use holdfast_state::entry::Refusal;
use holdfast_state::templates::{Template, TemplateReads};
use std::sync::Arc;

/// The sender of a request. It has no token if this controller does not check access tokens.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    token: Option<Arc<AccessToken>>,
    /// The caller's join token or machine token. Only paths below `/machine` use these, not access tokens.
    pub machine: Option<Arc<MachineCaller>>,
    /// Whether the values of templates' `env` and `credentials` are hidden from the caller.
    pub hides_secrets: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct AccessToken {
    /// The digest of the secret, by which the state stores the token.
    pub digest: String,
    pub name: String,
    pub grant: AccessGrant,
    /// The only templates that the token may use, if it is restricted.
    pub templates: Option<Vec<String>>,
    /// Whether the token may use only templates that are explicitly shared with its namespace. This applies
    /// to a token with a namespace but no `templates`.
    pub needs_grants: bool,
}

#[derive(Debug)]
pub struct MachineCaller {
    /// The digest of the secret, by which the state stores the token.
    pub digest: String,
    /// The caller's name in the audit log.
    pub name: String,
}

impl From<MachineCaller> for Caller {
    fn from(machine: MachineCaller) -> Self {
        Self { machine: Some(Arc::new(machine)), ..Self::without_secrets() }
    }
}

impl From<AccessToken> for Caller {
    fn from(token: AccessToken) -> Self {
        Self {
            hides_secrets: token.grant.role != AccessRole::Admin,
            token: Some(Arc::new(token)),
            machine: None,
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let known = parts.extensions.get::<Self>().cloned();
        known.ok_or_else(|| Failure::internal("no access rule is defined for this path"))
    }
}

impl Caller {
    /// Returns a caller that may not read secrets, such as one allowed by the `--forward-auth` service.
    pub fn without_secrets() -> Self {
        Self { hides_secrets: true, ..Self::default() }
    }

    pub fn name(&self) -> Option<&str> {
        let machine = || self.machine.as_ref().map(|machine| machine.name.as_str());
        self.token().map(|token| token.name.as_str()).or_else(machine)
    }

    pub fn token(&self) -> Option<&AccessToken> {
        self.token.as_deref()
    }

    /// Returns the digest of the caller's access token, which identifies the issuer of connection tokens.
    pub fn digest(&self) -> Option<&str> {
        self.token().map(|token| token.digest.as_str())
    }

    /// Returns true for an administrator's token, and if this controller checks no access tokens.
    pub fn is_admin(&self) -> bool {
        self.token().is_none_or(|token| token.grant.role == AccessRole::Admin)
    }

    /// Returns true if the caller's token is restricted to a namespace or to templates.
    pub fn is_restricted(&self) -> bool {
        self.namespace().is_some() || self.templates().is_some()
    }

    pub fn is_for_locks(&self) -> bool {
        self.token().is_some_and(|token| token.grant.role == AccessRole::Lock)
    }

    /// Returns the error for a `lock` token that accesses a backend's key.
    pub fn no_backends() -> Failure {
        Failure::forbidden("the key is for backends, and the role lock is only for locks")
    }

    pub fn needs_grants(&self) -> bool {
        self.token().is_some_and(|token| token.needs_grants)
    }

    /// Returns true if the caller can see `template`. A token that is confined to a namespace must list its
    /// templates, or else the template must list that namespace.
    pub fn sees(&self, template: &Template) -> bool {
        self.namespace().is_none_or(|own| template.serves(own))
            && (template.namespaces.is_some() || !self.needs_grants())
    }

    /// Checks that the caller may start template `name`, directly or by a key URL, alarm or host name.
    pub async fn check_start(&self, app: &App, name: &str) -> Result<(), Failure> {
        self.check_template(Some(name))?;
        if !self.needs_grants() {
            return Ok(());
        }
        let mut found = app.store.local().view.template(name)?;
        if !found.as_ref().is_some_and(|it| self.sees(&it.template) && !it.template.has_secrets_and_mount()) {
            found = app.read(Consistency::Linearizable).await?.view.template(name)?;
        }
        match found.filter(|record| self.sees(&record.template)) {
            Some(record) if record.template.has_secrets_and_mount() => Err(Failure::forbidden(
                "the template has `env`, `key_env` or code, and a `mount` to which a tenant's own programs can write; \
                 use a token with --templates, or `files` in place of the mount",
            )),
            Some(_) => Ok(()),
            None => Err(Failure::not_found(format!(
                "{} for this tenant; an administrator grants one by its `namespaces`, or by a token's --templates",
                Refusal::NoSuchTemplate(shortened(name))
            ))),
        }
    }

    pub fn namespace(&self) -> Option<&str> {
        self.token()?.grant.namespace.as_deref()
    }

    pub fn templates(&self) -> Option<&[String]> {
        self.token()?.templates.as_deref()
    }

    /// Returns true if the caller may use `template` and its backends. `None` means "without a template".
    pub fn may_use(&self, template: Option<&str>) -> bool {
        self.templates().is_none_or(|own| own.iter().any(|own| Some(own.as_str()) == template))
    }

    pub fn check_template(&self, template: Option<&str>) -> Result<(), Failure> {
        if self.may_use(template) {
            return Ok(());
        }
        let own = self.templates().unwrap_or_default().join(", ");
        let message = format!(
            "this access token can only connect by these templates, and end and read their backends: {own}"
        );
        Err(Failure::forbidden(message))
    }

    pub fn drone(&self) -> Option<&str> {
        self.token()?.grant.drone.as_deref()
    }

    /// Refuses a foreign namespace without naming it, since the caller may know only a backend's id.
    pub fn check_namespace(&self, namespace: &str) -> Result<(), Failure> {
        match self.namespace() {
            Some(own) if own != namespace => {
                let message = format!(
                    "this access token is restricted to the namespace {own:?}, and cannot use another; a request that names none is for the default namespace"
                );
                Err(Failure::forbidden(message))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a restricted caller may access backend `id`. An unknown id is refused too, since it could
    /// be created in any namespace before the request takes effect.
    pub async fn check_backend(&self, app: &App, id: &str) -> Result<(), Failure> {
        if !self.is_restricted() {
            return Ok(());
        }
        let backend = app.backend(id).await?;
        self.check_namespace(&backend.key.namespace)?;
        self.check_template(backend.template_name())
    }

    /// Completes when the caller's access token is revoked or expires.
    pub async fn withdrawn(&self, app: &App) {
        let Some(token) = self.token() else { return std::future::pending().await };
        let mut changes = app.wakeups.subscribe(Topic::AccessTokens);
        loop {
            match app.store.local().view.access_token(&token.digest) {
                Ok(Some(_)) => changes.changed().await,
                Ok(None) => return,
                Err(error) => {
                    tracing::error!(%error, "reading the state failed");
                    return;
                }
            }
        }
    }
}
