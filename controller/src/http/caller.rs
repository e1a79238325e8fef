//! Who has sent a request, as far as access tokens tell.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::settings::config::Access;
use crate::wakeups::Topic;
use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use holdfast_api::access_tokens::AccessInfo;
use holdfast_api::{AccessGrant, ApiErrorKind};
use std::sync::Arc;

/// The holder of an access token; anyone, where the controller does not check access tokens.
#[derive(Debug, Clone, Default)]
pub struct Caller(Option<Arc<AccessToken>>);

#[derive(Debug, PartialEq, Eq)]
pub struct AccessToken {
    /// Under which the state has it.
    pub digest: String,
    pub name: String,
    pub grant: AccessGrant,
}

impl From<AccessToken> for Caller {
    fn from(token: AccessToken) -> Self {
        Self(Some(Arc::new(token)))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let known = parts.extensions.get::<Self>().cloned();
        known.ok_or_else(|| Failure::new(ApiErrorKind::Other, "no access rule is defined for this path"))
    }
}

/// GET `/ctrl/access`: what the caller may do.
pub async fn access(State(app): State<App>, caller: Caller) -> Json<AccessInfo> {
    let auth = match &app.settings.access {
        Access::Open => "none",
        Access::Forward(_) => "forward",
        Access::Tokens { .. } => "tokens",
    };
    let token = caller.token();
    Json(AccessInfo {
        auth: auth.to_owned(),
        name: token.map(|token| token.name.clone()),
        grant: token.map(|token| token.grant.clone()),
    })
}

impl Caller {
    pub fn token(&self) -> Option<&AccessToken> {
        self.0.as_deref()
    }

    /// The only namespace that it may use, if there is one.
    pub fn namespace(&self) -> Option<&str> {
        self.token()?.grant.namespace.as_deref()
    }

    /// The only drone that it may be, if there is one.
    pub fn drone(&self) -> Option<&str> {
        self.token()?.grant.drone.as_deref()
    }

    /// Refuses another namespace than its own. The refusal does not name it, since the caller may know only a backend's id.
    pub fn check_namespace(&self, namespace: &str) -> Result<(), Failure> {
        match self.namespace() {
            Some(own) if own != namespace => {
                let message = format!(
                    "this access token is restricted to the namespace {own:?}, and cannot use another"
                );
                Err(Failure::new(ApiErrorKind::Forbidden, message))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a backend whose key is of another namespace than its own, and an unknown one: it could be made, in any namespace,
    /// before the request takes effect.
    pub async fn check_backend(&self, app: &App, id: &str) -> Result<(), Failure> {
        if self.namespace().is_none() {
            return Ok(());
        }
        let mut backend = app.store.local().view.backend(id)?;
        if backend.is_none() {
            backend = app.read(Consistency::Linearizable).await?.view.backend(id)?;
        }
        self.check_namespace(&backend.ok_or_else(|| Failure::unknown_backend(id))?.key.namespace)
    }

    /// Completes when its access token was revoked or has expired.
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
