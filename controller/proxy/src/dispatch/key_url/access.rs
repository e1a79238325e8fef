//! Classifies a request to a key's origin, and finds its token. Does no IO, so a refusal starts no backend.

use super::sender::{is_from_service_worker, is_visit, may_use_cookie, navigates};
use crate::http::cookie::{self, Jar};
use crate::http::headers::mentions;
use crate::http::request::{self, Refusal, has};
use crate::http::response::ProxyError;
use holdfast_api::key_url::{PARAMETER, Question, TOKEN_BYTES_MAX, Verb, host_name, label};
use holdfast_types::KeyConfig;
use hyper::header::{self, HeaderValue};
use hyper::http::{request::Parts, uri::PathAndQuery};
use hyper::{Method, Uri};

const TOKEN_HEADER: &str = "x-holdfast-token";
const WAKE: &str = "holdfast-wake";
const LOGOUT: &str = "holdfast-logout";
// Query parameters that only `login.js` sends.
const SCRIPT: &str = "holdfast-script";
const JAR: &str = "holdfast-cookie";
const SWITCH: &str = "holdfast-switch";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Forward the request, whose token is in the query or a header. Any origin may send it, since a browser
    /// never adds such a token by itself, as it does a cookie.
    Bearer,
    /// Forward the request, whose token is in the login cookie.
    Cookie,
    /// Serve a page that repeats the navigation from the key's own origin. A service worker relayed the
    /// request, so its headers do not show which page caused it, and the cookie alone cannot authorise it.
    Resume,
    /// Handle a CORS preflight that has the token in its query.
    Preflight,
    /// Answer a CORS preflight for a request that will have the token in a header.
    HeaderPreflight,
    /// Start the login of a browser that navigates to a URL with the token in its query.
    Visit,
    /// Set the login cookie for a page of the key's origin. With `may_switch` it may replace another user's.
    LogIn {
        jar: Jar,
        may_switch: bool,
    },
    LogoutPage,
    LogOut,
    Script,
}

/// A parsed request to a key's origin, whose sender is allowed to perform its action.
#[derive(Debug)]
pub(crate) struct Access {
    pub(super) action: Action,
    /// The token that authorises the action; empty if it needs none.
    pub(super) token: String,
    /// The token in the cookie, which may differ from `token`.
    pub(super) cookie: Option<String>,
    /// Whether the route lookup may start a backend for the key.
    pub(super) verb: Verb,
    /// Path and query without the proxy's parameters. It begins with `/`.
    pub(super) target: PathAndQuery,
    uri: Uri,
    sender: Option<HeaderValue>,
    origin: String,
    host_name: String,
}

impl Access {
    pub(crate) fn read(parts: &Parts, host: &str, is_tls: bool) -> Result<Self, ProxyError> {
        let uri = parts.uri.clone();
        if !uri.path().starts_with('/') || request::leads_above_root(uri.path()) {
            return Err(ProxyError::BadRequest(Refusal::AboveRoot));
        }
        let target = PathAndQuery::try_from(without(&uri, &[PARAMETER, WAKE, LOGOUT, SCRIPT, JAR, SWITCH]))
            .map_err(|_| ProxyError::BadRequest(Refusal::AboveRoot))?;
        let origin = origin(host, is_tls);
        let cookie = cookie::read(&parts.headers, cookie::TOKEN);
        let (action, token) = decide(parts, &origin, cookie)?;
        let is_token = |text: &str| request::is_base64url(text.as_bytes(), TOKEN_BYTES_MAX);
        if token.is_some_and(|token| !is_token(token)) {
            return Err(ProxyError::Unknown);
        }
        let in_headers = parts.headers.get_all("x-holdfast-wake").iter().map(HeaderValue::as_bytes);
        let mut lets_sleep = false;
        for wake in in_headers.chain(parameter(&uri, WAKE).map(str::as_bytes)) {
            match wake {
                b"no" => lets_sleep = true,
                b"yes" => {}
                _ => return Err(ProxyError::BadRequest(Refusal::Wake)),
            }
        }
        Ok(Self {
            action,
            token: token.unwrap_or_default().to_owned(),
            cookie: cookie.filter(|token| is_token(token)).map(str::to_owned),
            verb: if lets_sleep { Verb::Find } else { Verb::Start },
            target,
            uri,
            sender: parts.headers.get(header::ORIGIN).cloned(),
            origin,
            host_name: host_name(host),
        })
    }

    /// Returns the query, `VERB/HOST/TOKEN`, that asks a controller to validate `token` or to find its route.
    pub(super) fn question(&self, token: &str, verb: Verb) -> String {
        Question { verb, host: &self.host_name, token }.to_string()
    }

    /// Returns the URL without the token. It is absolute, since a path like `//example.com` names a host.
    pub(crate) fn clean_url(&self) -> String {
        format!("{}{}", self.origin, without(&self.uri, &[PARAMETER]))
    }

    pub(super) fn allowed_origin(&self, allowed: &[String]) -> Option<HeaderValue> {
        self.sender
            .clone()
            .filter(|sender| allowed.iter().any(|origin| origin.as_bytes() == sender.as_bytes()))
    }

    /// Returns the hash of this host and `user` that identifies the user in a cookie.
    pub(super) fn user_hash(&self, user: Option<&str>) -> String {
        let name = user.unwrap_or_default().to_owned();
        label(&KeyConfig { name, namespace: self.host_name.clone(), tag: String::new() })
    }
}

fn decide<'a>(
    parts: &'a Parts,
    origin: &str,
    cookie: Option<&'a str>,
) -> Result<(Action, Option<&'a str>), ProxyError> {
    let given = |name: &str| parameter(&parts.uri, name);
    let is_own_post =
        parts.method == Method::POST && has(parts, "origin", origin) && may_use_cookie(parts, origin);
    let is_preflight =
        parts.method == Method::OPTIONS && parts.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let mut announced = parts.headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS).iter();
    let announces_token = is_preflight && announced.any(|names| mentions(names.as_bytes(), TOKEN_HEADER));
    if parts.uri.path() == "/" && given(SCRIPT).is_some() {
        return Ok((Action::Script, None));
    }
    if parts.uri.path() == "/" && given(LOGOUT).is_some() {
        let action = if is_own_post { Action::LogOut } else { Action::LogoutPage };
        return if is_own_post || parts.method == Method::GET {
            Ok((action, None))
        } else {
            Err(ProxyError::Foreign)
        };
    }
    let (action, token) = match (given(PARAMETER), parts.headers.get(TOKEN_HEADER)) {
        (Some(token), _) if is_visit(parts) => (Action::Visit, token),
        (Some(token), _) if navigates(parts) || given(JAR).is_some() => {
            if !is_own_post {
                return Err(ProxyError::Foreign);
            }
            let jar = if given(JAR) == Some("partitioned") { Jar::Partitioned } else { Jar::Lax };
            (Action::LogIn { jar, may_switch: navigates(parts) || given(SWITCH).is_some() }, token)
        }
        (Some(token), _) if is_preflight => (Action::Preflight, token),
        (Some(token), _) => (Action::Bearer, token),
        (None, Some(token)) => (Action::Bearer, token.to_str().unwrap_or_default()),
        (None, None) if announces_token => return Ok((Action::HeaderPreflight, None)),
        (None, None) => match cookie.ok_or(ProxyError::NoToken)? {
            token if may_use_cookie(parts, origin) => (Action::Cookie, token),
            token if is_visit(parts) && is_from_service_worker(parts) => (Action::Resume, token),
            _ => return Err(ProxyError::Foreign),
        },
    };
    Ok((action, Some(token)))
}

/// Returns the origin as a browser writes it. It is `http` only under `localhost`, since elsewhere TLS may
/// terminate in front of the proxy.
fn origin(host: &str, is_tls: bool) -> String {
    let is_plain = !is_tls && host_name(host).ends_with(".localhost");
    let (scheme, port) = if is_plain { ("http", ":80") } else { ("https", ":443") };
    format!("{scheme}://{}", host.strip_suffix(port).unwrap_or(host).to_ascii_lowercase())
}

fn pairs(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().into_iter().flat_map(|query| query.split('&'))
}

fn split_pair(pair: &str) -> (&str, &str) {
    pair.split_once('=').unwrap_or((pair, ""))
}

fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    pairs(uri).map(split_pair).find(|(given, _)| *given == name).map(|(_, value)| value)
}

/// Returns the path and query of `uri` without the parameters in `names`.
fn without(uri: &Uri, names: &[&str]) -> String {
    let rest: Vec<&str> = pairs(uri).filter(|pair| !names.contains(&split_pair(pair).0)).collect();
    if rest.is_empty() { uri.path().to_owned() } else { format!("{}?{}", uri.path(), rest.join("&")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_origin_below_localhost_is_plain_http() {
        for (host, is_tls, expected) in [
            ("A.keys.example:443", true, "https://a.keys.example"),
            ("a.keys.example:8443", false, "https://a.keys.example:8443"),
            ("a.keys.localhost:7100", false, "http://a.keys.localhost:7100"),
            ("a.keys.localhost", true, "https://a.keys.localhost"),
        ] {
            assert_eq!(origin(host, is_tls), expected);
        }
    }
}
