//! The proxy's own responses at a key's origin: login, logout and preflights. None of them starts a backend.
//!
//! A browser stores a cookie even from a response that `frame-ancestors` blocks. So a navigation that may be
//! in a frame gets a page instead, which runs only where framing is allowed and then requests the cookie.

use super::access::{Access, Action};
use super::{pages, responses, sender};
use crate::http::cookie::{self, Jar};
use crate::http::response::{self, ProxyError};
use crate::proxy::Proxy;
use crate::routing::route_table::{Found, Valid};
use bytes::Bytes;
use holdfast_api::key_url::Verb;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use tokio::time::Instant;

/// A request that the proxy responds to itself.
pub(super) struct Exchange<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) parts: &'a Parts,
    pub(super) access: &'a Access,
    /// The deadline for a controller to validate the token.
    pub(super) until: Instant,
}

/// A different user who last used this origin in this browser.
enum PreviousUser {
    LoggedIn(Option<String>),
    /// The user's token has become invalid, but their tabs may still be open.
    Gone,
}

impl Exchange<'_> {
    /// Returns the proxy's own response, or `None` if the request must go to the backend.
    pub(super) async fn respond(&self) -> Result<Option<Response<Bytes>>, ProxyError> {
        Ok(Some(match self.access.action {
            Action::Bearer | Action::Cookie => return Ok(None),
            Action::Preflight => return Ok(self.takes_preflight().await.then(responses::preflight)),
            Action::HeaderPreflight => responses::preflight(),
            Action::Visit => self.visit().await?,
            Action::LogIn { jar, may_switch } => self.log_in(jar, may_switch).await?,
            Action::Resume => self.resume().await?,
            Action::LogoutPage => self.logout_page().await?,
            Action::LogOut => responses::log_out(pages::logged_out()),
            Action::Script => pages::worker(),
        }))
    }

    /// Responds to a browser's navigation to a URL that carries a token.
    async fn visit(&self) -> Result<Response<Bytes>, ProxyError> {
        let new = self.check(&self.access.token).await?;
        if new.allowed_origins.is_empty() && sender::is_for_foreign_frame(self.parts) {
            return Err(ProxyError::Foreign);
        }
        let framers = (!sender::is_for_tab(self.parts)).then_some(new.allowed_origins.as_slice());
        Ok(match self.previous(&new).await? {
            Some(PreviousUser::LoggedIn(old)) => {
                pages::confirmation(Some(old.as_deref()), new.user.as_deref(), framers)
            }
            Some(PreviousUser::Gone) => pages::confirmation(None, new.user.as_deref(), framers),
            None if framers.is_some() => pages::opening(StatusCode::OK, &new.allowed_origins),
            None => responses::logged_in(self.access, &new, Jar::Lax, true)?,
        })
    }

    /// Logs the user in, on the request that the page from [`Self::visit`] sends by form or script.
    async fn log_in(&self, jar: Jar, may_switch: bool) -> Result<Response<Bytes>, ProxyError> {
        let new = self.check(&self.access.token).await?;
        if !may_switch && self.previous(&new).await?.is_some() {
            let text = "another user was here last\n".into();
            return Ok(response::own(StatusCode::CONFLICT, text, response::TEXT));
        }
        let mut response = responses::logged_in(self.access, &new, jar, sender::navigates(self.parts))?;
        if may_switch {
            responses::clear_cache(&mut response);
        }
        Ok(response)
    }

    /// Responds to a navigation whose initiator a service worker has hidden. Serves a page that repeats the
    /// navigation from the key's own origin, with status 409 so that service workers do not cache it.
    async fn resume(&self) -> Result<Response<Bytes>, ProxyError> {
        // Normally no other origin may embed this page. But a same-origin request without `Referer` may come
        // from the application itself, embedded by one of the token's allowed origins, so permit those.
        let is_anonymous = sender::is_anonymous(self.parts);
        let framers =
            if is_anonymous { self.check(&self.access.token).await?.allowed_origins } else { Vec::new() };
        Ok(pages::opening(StatusCode::CONFLICT, &framers))
    }

    async fn logout_page(&self) -> Result<Response<Bytes>, ProxyError> {
        if sender::is_for_tab(self.parts) || !sender::navigates(self.parts) {
            return Ok(pages::logout(None));
        }
        Ok(self
            .logged_in()
            .await?
            .map_or_else(pages::logged_out, |old| pages::logout(Some(&old.allowed_origins))))
    }

    /// Returns whether the proxy answers a CORS preflight instead of the backend. It does if the token allows
    /// the request's origin, or if the token is invalid, so the page can read the real request's refusal.
    async fn takes_preflight(&self) -> bool {
        let valid = self.check(&self.access.token).await.ok();
        valid.is_none_or(|valid| self.access.allowed_origin(&valid.allowed_origins).is_some())
    }

    async fn previous(&self, new: &Valid) -> Result<Option<PreviousUser>, ProxyError> {
        if self.access.cookie.as_ref() == Some(&self.access.token) {
            return Ok(None);
        }
        if let Some(old) = self.logged_in().await? {
            return Ok((old.user != new.user).then_some(PreviousUser::LoggedIn(old.user)));
        }
        let last = cookie::read(&self.parts.headers, cookie::USER);
        Ok(last
            .filter(|last| *last != self.access.user_hash(new.user.as_deref()))
            .map(|_| PreviousUser::Gone))
    }

    /// Validates the cookie's token. Returns `None` if it is absent or invalid.
    async fn logged_in(&self) -> Result<Option<Valid>, ProxyError> {
        let Some(token) = &self.access.cookie else { return Ok(None) };
        match self.check(token).await {
            // Propagate a server error, since the token may still be valid.
            Err(own) if own.status().is_server_error() => Err(own),
            checked => Ok(checked.ok()),
        }
    }

    async fn check(&self, token: &str) -> Result<Valid, ProxyError> {
        let hold = self.until.saturating_duration_since(Instant::now());
        match self.proxy.look_up(&self.access.question(token, Verb::Check), hold).await? {
            Found::Valid(valid) => Ok(valid),
            Found::Route(_) => Err(ProxyError::Gone),
        }
    }
}
