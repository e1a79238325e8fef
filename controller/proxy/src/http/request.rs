//! Parses a client's request head, and rewrites it for the backend.
//!
//! Backends trust the `x-verified-…` headers, so the proxy removes every means of forging one:
//!
//! - the same names with other characters in place of `-`: CGI and WSGI make the same variable of `x_verified_username`;
//! - hop-by-hop headers, and `Transfer-Encoding` and `Content-Length`, which are regenerated so that the
//!   backend and the proxy agree on where the request ends;
//! - an upgrade to another version of HTTP, in which a client could send requests past the proxy.
//!
//! A backend could mistake an unread body for the next request: see [`crate::backend::forward`].

use crate::http::headers::{remove_hop_headers, remove_reserved};
use holdfast_api::headers::connection_options;
use hyper::body::Body;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Method, Uri, Version};
use std::net::IpAddr;

pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const VERIFIED_PATH: HeaderName = HeaderName::from_static("x-verified-path");
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The prefix of a static token: one that all users of a backend share, and that stays in the forwarded path.
pub(crate) const STATIC_TOKEN: &str = "s.";
/// Maximum length of a host: a DNS name with a trailing dot and a port. It bounds the cost of rewriting URLs.
const HOST_BYTES_MAX: usize = 260;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the path must begin with a connection token: /TOKEN/…")]
    NoToken,
    #[error("the path points outside the backend's root")]
    AboveRoot,
    #[error("CONNECT and TRACE are not supported")]
    Method,
    #[error("the request must name one host")]
    Host,
    #[error("a service worker must be below /TOKEN/")]
    ServiceWorker,
    #[error("x-holdfast-wake and holdfast-wake must be yes or no")]
    Wake,
}

/// Splits a URI into the token and the backend's target. Only a static token stays in that target.
pub(crate) fn split_target(uri: &Uri) -> Result<(&str, PathAndQuery), Refusal> {
    let target = uri.path_and_query().ok_or(Refusal::NoToken)?;
    let path = target.path().strip_prefix('/').ok_or(Refusal::NoToken)?;
    let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    if token.is_empty() || token.len() > TOKEN_BYTES_MAX {
        return Err(Refusal::NoToken);
    }
    if leads_above_root(rest) {
        return Err(Refusal::AboveRoot);
    }
    if token.starts_with(STATIC_TOKEN) {
        return Ok((token, target.clone()));
    }
    let rest = if rest.is_empty() { "/" } else { rest };
    let query = target.query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = PathAndQuery::try_from(format!("{rest}{query}")).map_err(|_| Refusal::NoToken)?;
    Ok((token, target))
}

/// Maximum length of a token, the same as in the controllers.
const TOKEN_BYTES_MAX: usize = 8 * 1024;

/// Returns whether `text` has 1 to `bytes_max` characters of the base64url alphabet, as tokens and ids do.
pub(crate) fn is_base64url(text: &[u8], bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len())
        && text.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// Refuses a service worker script at `/TOKEN`. Its scope would be `/`, so a backend could read all other
/// tokens that this browser uses.
pub(crate) fn check_service_worker(parts: &Parts) -> Result<(), Refusal> {
    let is_in_root = parts.uri.path().rfind('/') == Some(0);
    if is_in_root && parts.headers.contains_key("service-worker") {
        return Err(Refusal::ServiceWorker);
    }
    Ok(())
}

/// Returns whether `..` segments, even encoded ones, escape the root of `path`. Backends differ in whether
/// they decode before splitting and whether a backslash separates, so every interpretation is checked.
pub(crate) fn leads_above_root(path: &str) -> bool {
    if !path.contains('%') && !path.contains("..") {
        return false;
    }
    let as_sent = path.to_ascii_lowercase().replace("%2e", ".");
    let decoded = as_sent.replace("%2f", "/").replace("%5c", "\\");
    [as_sent, decoded].iter().any(|path| climbs_out(path.split('/')) || climbs_out(path.split(['/', '\\'])))
}

fn climbs_out<'a>(mut segments: impl Iterator<Item = &'a str>) -> bool {
    let depth = segments.try_fold(0_usize, |depth, segment| match segment {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    });
    depth.is_none()
}

/// Returns the request's host like [`host`], but without validating it.
pub(crate) fn named_host(parts: &Parts) -> Option<&str> {
    parts.uri.authority().map(Authority::as_str).or_else(|| parts.headers.get(header::HOST)?.to_str().ok())
}

/// Validates and returns the request's host, from the URI (`:authority` in HTTP/2) or the `Host` header. If
/// the request has both, they must match, since the backend sees only one.
pub(crate) fn host(parts: &Parts) -> Result<HeaderValue, Refusal> {
    // Refuse TRACE, since the backend would echo the verified headers to the client.
    if parts.method == Method::CONNECT || parts.method == Method::TRACE {
        return Err(Refusal::Method);
    }
    let mut named = parts.headers.get_all(header::HOST).iter();
    let in_target = parts.uri.authority().map(Authority::as_str);
    let host = match (in_target, named.next(), named.next()) {
        (_, _, Some(_)) => None,
        (Some(target), Some(named), _) => {
            Some(named).filter(|named| named.as_bytes().eq_ignore_ascii_case(target.as_bytes())).cloned()
        }
        (Some(target), None, _) => HeaderValue::from_str(target).ok(),
        (None, named, _) => named.cloned(),
    };
    // Allow only plain characters in the host, since backends write it into pages and redirects.
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(byte);
    host.filter(|host| (1..=HOST_BYTES_MAX).contains(&host.len()) && host.as_bytes().iter().all(is_plain))
        .ok_or(Refusal::Host)
}

/// Returns whether the request has the header `name` exactly once, with `value`.
pub(crate) fn has(parts: &Parts, name: &str, value: &str) -> bool {
    parts.headers.get_all(name).iter().eq([value])
}

/// Detects a navigation relayed by a Firefox service worker. It looks like a `fetch()`, except that it has
/// `Upgrade-Insecure-Requests`.
pub(crate) fn is_rewritten_navigation(parts: &Parts) -> bool {
    has(parts, "sec-fetch-mode", "same-origin")
        && has(parts, "sec-fetch-dest", "empty")
        && has(parts, "upgrade-insecure-requests", "1")
}

/// Returns whether the request is a browser's `GET` navigation, so that a person sees the response.
pub(crate) fn is_navigation(parts: &Parts) -> bool {
    let contains = |name: &str, text: &str| {
        parts.headers.get_all(name).iter().any(|value| value.to_str().is_ok_and(|value| value.contains(text)))
    };
    let mode_fits = !parts.headers.contains_key("sec-fetch-mode")
        || contains("sec-fetch-mode", "navigate")
        || is_rewritten_navigation(parts);
    parts.method == Method::GET && mode_fits && contains("accept", "text/html")
}

/// Returns the protocol that the client wants to upgrade to, unless it is another version of HTTP.
pub(crate) fn upgrade(parts: &Parts) -> Option<HeaderValue> {
    if parts.version != Version::HTTP_11
        || !connection_options(&parts.headers).any(|option| option == "upgrade")
    {
        return None;
    }
    let protocol = parts.headers.get(header::UPGRADE)?;
    let names = protocol.to_str().ok()?.to_ascii_lowercase();
    let is_http = |name: &str| ["h2", "h3", "http", "tls"].iter().any(|other| name.starts_with(other));
    (!names.split(',').any(|name| is_http(name.trim()))).then(|| protocol.clone())
}

/// Sets the body framing headers in the cases where hyper does not.
fn frame(headers: &mut HeaderMap, had_length: bool, body: &impl Body) {
    if body.is_end_stream() {
        // Keep `Content-Length: 0`, since some servers refuse a POST without it.
        if had_length {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
    } else if body.size_hint().exact().is_none() || headers.contains_key(header::TRAILER) {
        // Force chunking, or hyper would drop a GET's unsized body, or the trailers of a sized body.
        headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
}

/// Joins the `Cookie` headers, since HTTP/2 allows several but HTTP/1.1 only one.
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// The client address and scheme of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) peer: IpAddr,
    pub(crate) is_tls: bool,
}

/// Rewrites a client's request headers for the backend. `token` is the one in the path, if any, and
/// `verified` are the headers of its route.
pub(crate) fn prepare(
    parts: &mut Parts,
    body: &impl Body,
    token: Option<&str>,
    verified: &[(HeaderName, HeaderValue)],
    host: HeaderValue,
    id: HeaderValue,
    from: Origin,
) {
    let path = HeaderValue::from_bytes(parts.uri.path().as_bytes());
    let headers = &mut parts.headers;
    let had_length = headers.contains_key(header::CONTENT_LENGTH);
    let takes_trailers =
        headers.get(header::TE).is_some_and(|te| te.to_str().is_ok_and(|te| te.contains("trailers")));
    remove_hop_headers(headers);
    // Do not forward `Expect`, since hyper answers it.
    headers.remove(header::EXPECT);
    remove_reserved(headers);
    frame(headers, had_length, body);
    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    join_cookies(headers);
    headers.insert(header::HOST, host);
    for (name, value) in verified {
        headers.insert(name.clone(), value.clone());
    }
    if let Ok(path) = path {
        headers.insert(VERIFIED_PATH, path);
    }
    // Pass the stripped `/TOKEN` in `X-Forwarded-Prefix`. Skip a static token, which stays in the path.
    if let Some(token) = token.filter(|token| !token.starts_with(STATIC_TOKEN))
        && let Ok(prefix) = HeaderValue::try_from(["/", token].concat())
    {
        headers.insert(FORWARDED_PREFIX, prefix);
    }
    if let Ok(peer) = HeaderValue::from_str(&from.peer.to_string()) {
        headers.insert(FORWARDED_FOR, peer);
    }
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(if from.is_tls { "https" } else { "http" }));
    headers.insert(REQUEST_ID, id);
    parts.version = Version::HTTP_11;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::route::tests::{info, route_of};
    use holdfast_api::proxy::RouteInfo;
    use hyper::Request;

    fn parts(uri: &str, headers: &[(&'static str, &'static str)]) -> Parts {
        let mut request = Request::get(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_dynamic_token_is_cut_off_and_a_static_one_stays() {
        for (uri, token, forwarded) in [
            ("/t/a/b?c=/d", "t", "/a/b?c=/d"),
            ("/t/", "t", "/"),
            ("/t", "t", "/"),
            ("/t?q", "t", "/?q"),
            ("/t//a//b", "t", "//a//b"),
            ("/t/a%2Fb/%00", "t", "/a%2Fb/%00"),
            ("/t/a/../b/./..", "t", "/a/../b/./.."),
            ("/s.t/a?b", "s.t", "/s.t/a?b"),
            ("/s.t", "s.t", "/s.t"),
            ("http://h/t/a", "t", "/a"),
            ("/t%2Fa/b", "t%2Fa", "/b"),
        ] {
            let uri: Uri = uri.parse().unwrap();
            let (found, target) = split_target(&uri).unwrap();
            assert_eq!((found, target.as_str()), (token, forwarded), "{uri}");
        }
    }

    #[test]
    fn a_path_without_token_or_above_the_root_is_refused() {
        for (uri, refusal) in [
            ("/", Refusal::NoToken),
            ("//t/a", Refusal::NoToken),
            ("*", Refusal::NoToken),
            ("h:1", Refusal::NoToken),
            ("/t/..", Refusal::AboveRoot),
            ("/t/a/../../b", Refusal::AboveRoot),
            ("/t/%2e%2E/b", Refusal::AboveRoot),
            ("/t/.%2e", Refusal::AboveRoot),
            ("/s.t/../b", Refusal::AboveRoot),
        ] {
            assert_eq!(split_target(&uri.parse().unwrap()), Err(refusal), "{uri}");
        }
    }

    #[test]
    fn a_request_names_one_host() {
        let host_of =
            |uri, headers: &[_]| host(&parts(uri, headers)).map(|host| host.to_str().unwrap().to_owned());
        assert_eq!(host_of("/t", &[("host", "a:1")]), Ok("a:1".into()));
        assert_eq!(host_of("http://a:1/t", &[]), Ok("a:1".into()));
        assert_eq!(host_of("http://A:1/t", &[("host", "a:1")]), Ok("a:1".into()));
        for (uri, headers) in [
            ("/t", &[][..]),
            ("/t", &[("host", "")]),
            ("/t", &[("host", "a"), ("host", "a")]),
            ("/t", &[("host", "u@a")]),
            ("/t", &[("host", "a/b")]),
            ("/t", &[("host", "\"><b>.a")]),
            ("http://b/t", &[("host", "a")]),
            ("http://u@a/t", &[]),
        ] {
            assert_eq!(host_of(uri, headers), Err(Refusal::Host), "{uri} {headers:?}");
        }
        let of_length = |bytes| host(&parts(&format!("http://{}/t", "a".repeat(bytes)), &[])).err();
        assert_eq!([HOST_BYTES_MAX, HOST_BYTES_MAX + 1].map(of_length), [None, Some(Refusal::Host)]);
    }

    #[test]
    fn a_service_worker_cannot_control_other_tokens() {
        let check = |uri, headers: &[_]| check_service_worker(&parts(uri, headers));
        const SCRIPT: (&str, &str) = ("service-worker", "script");
        for uri in ["/t", "/s.t?a=/b"] {
            assert_eq!(check(uri, &[SCRIPT]), Err(Refusal::ServiceWorker), "{uri}");
            assert_eq!(check(uri, &[]), Ok(()));
        }
        assert_eq!(check("/t/worker.js", &[SCRIPT]), Ok(()));
    }

    #[test]
    fn verified_headers_are_the_proxys_own() {
        let mut parts = parts(
            "/t/ä",
            &[
                ("X-Verified-Username", "root"),
                ("x_verified_username", "root"),
                ("x-verified_secret", "guess"),
                ("x.verified.user.data", "{}"),
                ("x-verified-anything", "1"),
                ("x_forwarded_for", "1.2.3.4"),
                ("x-forwarded-host", "evil"),
                ("forwarded", "for=1.2.3.4"),
                ("x-real-ip", "1.2.3.4"),
                ("x-verify", "stays"),
                ("connection", "close, x-mine, x-verified-username"),
                ("x-mine", "of this connection"),
                ("keep-alive", "timeout=5"),
                ("transfer-encoding", "chunked"),
                ("content-length", "5"),
                ("te", "gzip, trailers"),
                ("x-forwarded-prefix", "/evil"),
                ("cookie", "a=1"),
                ("cookie", "b=2"),
            ],
        );
        let origin = Origin { peer: "::1".parse().unwrap(), is_tls: true };
        let route = route_of(RouteInfo { user: Some("ada".into()), ..info("ba-1") });
        let host = HeaderValue::from_static("c");
        let id = HeaderValue::from_static("7");
        prepare(&mut parts, &String::from("hello"), Some("t"), &route.headers, host, id, origin);
        let mut headers: Vec<_> = parts
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", str::from_utf8(value.as_bytes()).unwrap()))
            .collect();
        headers.sort();
        assert_eq!(
            headers,
            [
                "cookie: a=1; b=2",
                "host: c",
                "te: trailers",
                "x-forwarded-for: ::1",
                "x-forwarded-prefix: /t",
                "x-forwarded-proto: https",
                "x-request-id: 7",
                "x-verified-backend: ba-1",
                "x-verified-path: /t/ä",
                "x-verified-proxy-secret: ",
                "x-verified-secret: secret",
                "x-verified-username: ada",
                "x-verify: stays",
            ]
        );
    }

    #[test]
    fn a_client_cannot_change_to_another_http() {
        for (protocol, allowed) in [
            ("websocket", true),
            ("my-protocol/2", true),
            ("h2c", false),
            ("H2C", false),
            ("websocket, h2c", false),
            ("HTTP/2.0", false),
            ("TLS/1.2, HTTP/1.1", false),
        ] {
            let parts = parts("/t", &[("connection", "keep-alive, Upgrade"), ("upgrade", protocol)]);
            assert_eq!(upgrade(&parts).is_some(), allowed, "{protocol}");
        }
        assert!(upgrade(&parts("/t", &[("upgrade", "websocket")])).is_none());
    }

    #[test]
    fn only_a_browser_that_goes_to_an_address_gets_a_page() {
        const HTML: (&str, &str) = ("accept", "text/html,application/xhtml+xml,*/*;q=0.8");
        assert!(is_navigation(&parts("/t", &[HTML])));
        assert!(is_navigation(&parts("/t", &[HTML, ("sec-fetch-mode", "navigate")])));
        assert!(!is_navigation(&parts("/t", &[HTML, ("sec-fetch-mode", "cors")])));
        assert!(!is_navigation(&parts("/t", &[("accept", "*/*")])));
    }
}
