//! A connect's end user and token. The connect fails if the user's data cannot reach the backend unchanged.

use super::{AsOf, check_json_bytes, is_deeper};
use crate::error::Failure;
use crate::secrets::{connection_token, ids};
use holdfast_api::limits::USER_BYTES_MAX;
use holdfast_api::names::check_text;
use holdfast_state::access::issuer_id;
use holdfast_state::backends::CONNECTION_TOKEN_VALID_MS;
use holdfast_state::entry::Holder;
use serde_json::{Map, Value};

/// Deepest nesting of `auth`. JSON readers stop at 127 levels, and the message to a proxy adds a few levels.
const AUTH_DEPTH_MAX: usize = 100;

/// The user data and options that go into a connection token.
#[derive(Debug)]
pub(super) struct Visitor {
    pub(super) user: Option<String>,
    pub(super) auth: Map<String, Value>,
    pub(super) token_ttl_ms: Option<u64>,
    pub(super) issuer: Option<String>,
}

/// An issued connection token. A static token has neither secret nor expiry.
pub(super) struct Issued {
    pub(super) token: String,
    pub(super) secret: Option<String>,
    pub(super) expires_at_ms: Option<u64>,
}

pub fn check_user(user: &str) -> Result<(), Failure> {
    check_text("user", user, USER_BYTES_MAX)?;
    if user.trim() != user {
        let problem = "must not begin or end with whitespace, which an HTTP header would lose";
        return Err(Failure::invalid("user", problem));
    }
    Ok(())
}

impl Visitor {
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.user.as_deref().map_or(Ok(()), check_user)?;
        if self.auth.values().any(|value| is_deeper(value, AUTH_DEPTH_MAX - 1)) {
            return Err(Failure::invalid("auth", format!("has more than {AUTH_DEPTH_MAX} levels")));
        }
        check_json_bytes("auth", &self.auth, connection_token::AUTH_BYTES_MAX)
    }

    /// Rejects `user`, `auth` and `token_ttl_ms`, which a static token cannot carry.
    pub(super) fn check_static(&self) -> Result<(), Failure> {
        let given = [
            ("user", self.user.as_ref().is_some_and(|user| !user.is_empty())),
            ("auth", !self.auth.is_empty()),
            ("token_ttl_ms", self.token_ttl_ms.is_some()),
        ];
        let problem = "cannot be used with a static token, which all clients share until the backend ends; omit it, or \
                       start the backend without use_static_token";
        given
            .into_iter()
            .find(|(_, given)| *given)
            .map_or(Ok(()), |(field, _)| Err(Failure::invalid(field, problem)))
    }

    /// Issues a connection token for the backend of `holder`, or returns its static token.
    pub(super) fn issue_token(
        &self,
        key: &[u8; 32],
        holder: &Holder,
        spawned: bool,
        AsOf { now_ms, index }: AsOf,
    ) -> Result<Issued, Failure> {
        if let Some(token) = &holder.static_token {
            self.check_static()?;
            return Ok(Issued { token: token.clone(), secret: None, expires_at_ms: None });
        }
        let payload = connection_token::Payload {
            backend_id: holder.backend_id.clone(),
            user: self.user.clone(),
            auth: self.auth.clone(),
            // If this connect started the backend, use its stored secret, so that a retry gets the same one.
            secret: if spawned { holder.secret_token.clone() } else { ids::secret() },
            issuer: self.issuer.as_deref().map(|digest| issuer_id(digest).to_owned()),
            expires_at_ms: now_ms.saturating_add(self.token_ttl_ms.unwrap_or(CONNECTION_TOKEN_VALID_MS)),
            // Date the token no earlier than the backend's creation, since older tokens get no route.
            issued_index: index.max(holder.token.index()),
        };
        let token = connection_token::issue(key, &payload).map_err(Failure::internal)?;
        Ok(Issued { token, secret: Some(payload.secret), expires_at_ms: Some(payload.expires_at_ms) })
    }
}
