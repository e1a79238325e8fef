//! Which token of a request to a key's origin counts, if any. No IO in here, so a refusal starts nothing.
//!
//! The origins of all keys are one *site*, so `SameSite` does not keep a browser from sending the cookie for another key's page.

use crate::cookie;
use crate::request::{self, Refusal};
use crate::response::Own;
use holdfast_api::key_url::{PARAMETER, Question, TOKEN_BYTES_MAX, host_name};
use hyper::http::{request::Parts, uri::PathAndQuery};
use hyper::{Method, Uri, header};

const TOKEN_HEADER: &str = "x-holdfast-token";
/// A DNS name with a final dot and a port.
const HOST_BYTES_MAX: usize = 260;

/// How a request presents its token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Via {
    /// In the parameter or the header. Browsers add neither by themselves, so the request may come from anywhere.
    Bearer,
    Cookie,
    /// In the URL of a browser's navigation. `replaces` is the token of the cookie, unless the person has agreed to lose it.
    Exchange {
        replaces: Option<String>,
    },
}

/// A request whose token may be looked up.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) token: String,
    pub(crate) via: Via,
    /// Path and query without the parameter. It begins with `/`.
    pub(crate) target: PathAndQuery,
    origin: String,
    host_name: String,
}

impl Access {
    pub(crate) fn read(parts: &Parts, host: &str, is_tls: bool) -> Result<Self, Own> {
        if host.len() > HOST_BYTES_MAX {
            return Err(Own::BadRequest(Refusal::Host));
        }
        let (parameter, target) = split_target(&parts.uri).ok_or(Own::BadRequest(Refusal::AboveRoot))?;
        let origin = origin(host, is_tls);
        let cookie = cookie::read(&parts.headers);
        let (token, via) = match (parameter, parts.headers.get(TOKEN_HEADER)) {
            (Some(token), _) if navigates(parts) => {
                let is_confirmed = parts.method == Method::POST && has(parts, "origin", &origin);
                let replaces = cookie.filter(|old| !is_confirmed && *old != token && is_token(old));
                (token, Via::Exchange { replaces: replaces.map(str::to_owned) })
            }
            (Some(token), _) => (token, Via::Bearer),
            (None, Some(token)) => (token.to_str().unwrap_or_default(), Via::Bearer),
            (None, None) => (cookie.ok_or(Own::NoToken)?, Via::Cookie),
        };
        if via != Via::Bearer && !may_use_cookie(parts, &origin) {
            return Err(Own::Foreign);
        }
        if !is_token(token) {
            return Err(Own::Unknown);
        }
        Ok(Self { token: token.to_owned(), via, target, origin, host_name: host_name(host) })
    }

    /// What is looked up for a token at this host.
    pub(crate) fn question(&self, token: &str, starts: bool) -> String {
        Question { starts, host: &self.host_name, token }.to_string()
    }

    /// The URL without the token. It is absolute, because a path such as `//example.com` would name another host.
    pub(crate) fn clean_url(&self) -> String {
        format!("{}{}", self.origin, self.target)
    }
}

/// Whether a browser will display the response, be it to a link or to a form.
pub(crate) fn navigates(parts: &Parts) -> bool {
    has(parts, "sec-fetch-mode", "navigate") || has(parts, "sec-fetch-dest", "document")
}

fn has(parts: &Parts, name: &str, value: &str) -> bool {
    parts.headers.get_all(name).iter().eq([value])
}

fn is_token(text: &str) -> bool {
    (1..=TOKEN_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn may_use_cookie(parts: &Parts, origin: &str) -> bool {
    if parts.headers.contains_key(header::ORIGIN) || parts.headers.contains_key(header::UPGRADE) {
        return has(parts, "origin", origin);
    }
    // A prefetch claims to be for a document too, but a page can cause one unseen.
    let is_visit = parts.method == Method::GET
        && has(parts, "sec-fetch-dest", "document")
        && !parts.headers.contains_key("sec-purpose");
    is_visit || has(parts, "sec-fetch-site", "same-origin") || has(parts, "sec-fetch-site", "none")
}

/// The origin as a browser writes it. Key URLs are plain HTTP only below `localhost`; elsewhere TLS may end in front of the proxy.
fn origin(host: &str, is_tls: bool) -> String {
    let is_plain = !is_tls && host_name(host).ends_with(".localhost");
    let (scheme, port) = if is_plain { ("http", ":80") } else { ("https", ":443") };
    format!("{scheme}://{}", host.strip_suffix(port).unwrap_or(host).to_ascii_lowercase())
}

/// The first token in the query, and the target without any. `None` unless the path stays below `/`.
fn split_target(uri: &Uri) -> Option<(Option<&str>, PathAndQuery)> {
    fn token(pair: &str) -> Option<&str> {
        pair.strip_prefix(PARAMETER)?.strip_prefix('=')
    }
    let path = Some(uri.path()).filter(|path| path.starts_with('/') && !request::leads_above_root(path))?;
    let pairs = || uri.query().into_iter().flat_map(|query| query.split('&'));
    let rest: Vec<&str> = pairs().filter(|pair| token(pair).is_none()).collect();
    let target = if rest.is_empty() { path.to_owned() } else { format!("{path}?{}", rest.join("&")) };
    Some((pairs().find_map(token), target.try_into().ok()?))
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
