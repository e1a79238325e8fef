//! Checks access tokens.

use super::caller::{AccessToken, Caller, MachineCaller};
use super::endpoints::Users;
use crate::error::Failure;
use crate::secrets::access_secrets::{self, SECRET_BYTES_MAX};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use holdfast_api::{AccessGrant, ApiErrorKind};
use holdfast_joining::token_digest;
use holdfast_raft_store::{ReadError, Store};
use holdfast_state::access::{AccessReads, AccessTokenRecord, FIRST_ACCESS_TOKEN};
use holdfast_state::entry::Refusal;
use holdfast_state::machines::MachineReads;
use holdfast_tables::codec::FORMAT_LEVEL_GRANTS;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a replica's view of revoked tokens may be stale. Administrative requests always catch up.
const TOKEN_STALENESS_MAX: Duration = Duration::from_secs(10);
/// How long a controller may take to catch up before it refuses a request. An election takes less.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(5);
/// The shorter deadline after a failed catch-up, so that clients fail over quickly.
const CATCH_UP_AGAIN_DEADLINE: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refused {
    Unauthorized(&'static str),
    /// A refusal that was already written to the audit log, and the request id under which it was logged.
    Recorded(Failure, String),
    Other(Failure),
}

impl<E: Into<Failure>> From<E> for Refused {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

const NO_TOKEN: Refused =
    Refused::Unauthorized("an access token is required: \"Authorization: Bearer TOKEN\"");
const UNKNOWN_TOKEN: Refused =
    Refused::Unauthorized("this access token is unknown; it may have been revoked, or have expired");

pub fn unknown_machine() -> Failure {
    Failure::new(
        ApiErrorKind::Unauthorized,
        "this machine's token is unknown; the machine may have been removed",
    )
}

fn bearer(headers: &HeaderMap) -> Result<&str, Refused> {
    let mut given = headers.get_all(AUTHORIZATION).iter();
    let (Some(value), None) = (given.next(), given.next()) else { return Err(NO_TOKEN) };
    let secret = str::from_utf8(value.as_bytes()).ok().and_then(|text| {
        let (scheme, secret) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
    });
    secret.filter(|secret| (1..=SECRET_BYTES_MAX).contains(&secret.len())).ok_or(NO_TOKEN)
}

pub struct KnownTokens {
    store: Store,
    /// The start time and result of the last attempt to catch up with the leader.
    last_attempt: Mutex<Option<(Instant, Result<(), ReadError>)>>,
    /// When the last successful catch-up began. All earlier revocations are known here.
    current_as_of: parking_lot::Mutex<Option<Instant>>,
}

impl KnownTokens {
    pub fn new(store: Store) -> Self {
        Self { store, last_attempt: Mutex::default(), current_as_of: parking_lot::Mutex::default() }
    }

    /// Authenticates a request to an endpoint for `users`. The caller must check the token's role.
    pub async fn find(&self, headers: &HeaderMap, users: Users) -> Result<AccessToken, Refused> {
        let digest = token_digest(bearer(headers)?);
        match users {
            // Do not catch up with the leader, so that clients can still list the members during an outage.
            Users::All => {}
            _ if users.are_audited() => self.catch_up(Duration::ZERO).await?,
            _ => self.catch_up(TOKEN_STALENESS_MAX).await?,
        }
        let mut found = self.look_up(&digest)?;
        if found.is_none() && !users.are_audited() {
            // Catch up and retry, since the token may have just been created through another controller.
            self.catch_up(Duration::ZERO).await?;
            found = self.look_up(&digest)?;
        }
        if found.is_none() && self.store.local().view.cluster()?.is_none() {
            // Ask the client to retry, since the first access token is created only when the cluster forms.
            return Err(
                Failure::new(ApiErrorKind::NoLeader, "the cluster is not formed yet; try again").into()
            );
        }
        let AccessTokenRecord { name, grant, templates, .. } = found.ok_or(UNKNOWN_TOKEN)?;
        let needs_grants = grant.namespace.is_some()
            && templates.is_none()
            && self.store.local().view.format_level()? >= FORMAT_LEVEL_GRANTS;
        Ok(AccessToken { digest, name, grant, templates, needs_grants })
    }

    /// Authenticates a request by its join token if `is_joining`, or else by its machine token.
    pub async fn find_machine(
        &self,
        headers: &HeaderMap,
        is_joining: bool,
    ) -> Result<MachineCaller, Refused> {
        let digest = token_digest(bearer(headers)?);
        self.catch_up(Duration::ZERO).await?;
        let local = self.store.local();
        let name = if is_joining {
            let token = local.view.join_token(&digest, local.now_ms)?.ok_or(Refusal::JoinTokenUnknown)?;
            format!("join token {}", token.name)
        } else {
            format!("machine {}", local.view.machine(&digest)?.ok_or_else(unknown_machine)?.name)
        };
        Ok(MachineCaller { digest, name })
    }

    fn look_up(&self, digest: &str) -> Result<Option<AccessTokenRecord>, Failure> {
        let local = self.store.local();
        let found = local.view.access_token(digest)?;
        Ok(found.filter(|token| token.expires_at_ms.is_none_or(|at_ms| at_ms > local.now_ms)))
    }

    /// Waits until this replica is at most `age` stale. Concurrent callers share one attempt, so that
    /// guessing tokens cannot overload the leader.
    async fn catch_up(&self, age: Duration) -> Result<(), Failure> {
        let asked = Instant::now();
        let is_current = || {
            let as_of = *self.current_as_of.lock();
            as_of.is_some_and(|as_of| as_of + age >= asked)
        };
        if is_current() {
            return Ok(());
        }
        let mut last = self.last_attempt.lock().await;
        let result = match &*last {
            _ if is_current() => Ok(()),
            Some((began, result)) if *began >= asked => result.clone(),
            before => {
                // Use the short deadline if the last attempt failed and no leader is known. A known leader
                // may just be far away, and need the full deadline.
                let has_failed =
                    matches!(before, Some((_, Err(_)))) && self.store.leader().borrow().is_none();
                let deadline = if has_failed { CATCH_UP_AGAIN_DEADLINE } else { CATCH_UP_DEADLINE };
                let began = Instant::now();
                let result = self.store.linearizable(deadline).await.map(drop);
                if result.is_ok() {
                    *self.current_as_of.lock() = Some(began);
                }
                *last = Some((began, result.clone()));
                result
            }
        };
        result.map_err(|error| {
            let why = self.store.not_ready().unwrap_or_else(|| error.to_string());
            let message = format!(
                "{why}; until this controller can check access tokens with a leader, it serves only \
                 /ctrl/cluster, /ctrl/health and /ctrl/status"
            );
            Failure::new(ApiErrorKind::NoLeader, message)
        })
    }
}

/// Rechecks the access token after the body has arrived, since the sender can delay it past a revocation.
pub async fn check_again(request: &Parts, is_administrative: bool) -> Result<(), Failure> {
    let known = request.extensions.get::<Arc<KnownTokens>>();
    let token = request.extensions.get::<Caller>().and_then(Caller::token);
    let (Some(known), Some(token)) = (known, token) else { return Ok(()) };
    known.catch_up(if is_administrative { Duration::ZERO } else { TOKEN_STALENESS_MAX }).await?;
    if known.look_up(&token.digest)?.is_none() {
        let message =
            "the access token was revoked or expired while the body was being sent; nothing was done";
        return Err(Failure::new(ApiErrorKind::Unauthorized, message));
    }
    Ok(())
}

/// Authenticates a request against `--bootstrap-token-file`, whose secret becomes the first admin token.
pub async fn find_bootstrap(headers: &HeaderMap, file: Option<&Path>) -> Result<AccessToken, Refused> {
    let digest = token_digest(bearer(headers)?);
    let Some(file) = file.map(Path::to_owned) else {
        let message = "this controller has no --bootstrap-token-file, so it cannot form a cluster";
        return Err(Failure::forbidden(message).into());
    };
    let secret = tokio::task::spawn_blocking(move || access_secrets::read(&file)).await;
    let secret = secret.unwrap_or_else(|error| Err(error.to_string())).map_err(|problem| {
        tracing::error!("--bootstrap-token-file {problem}");
        // Keep the details out of the response, since the caller is not authenticated.
        Failure::internal("--bootstrap-token-file is not usable; the controller's log says why")
    })?;
    if token_digest(&secret) != digest {
        return Err(Refused::Unauthorized("this is not the token in --bootstrap-token-file"));
    }
    Ok(AccessToken {
        needs_grants: false,
        digest,
        name: FIRST_ACCESS_TOKEN.to_owned(),
        grant: AccessGrant::ADMIN,
        templates: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[test]
    fn a_secret_is_shown_as_one_bearer_token() {
        let read = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(AUTHORIZATION, HeaderValue::from_str(value).unwrap());
            }
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!(read(&["Bearer x"]), Ok("x".to_owned()));
        assert_eq!(read(&["bearer  x "]), Ok("x".to_owned()));
        let long = format!("Bearer {}", "x".repeat(SECRET_BYTES_MAX + 1));
        for wrong in
            [&[][..], &["Bearer "], &["Bearer"], &["Basic x"], &["x"], &["Bearer x", "Bearer x"], &[&long]]
        {
            assert_eq!(read(wrong), Err(NO_TOKEN), "{wrong:?}");
        }
    }
}
