//! Keeps a browser under `/TOKEN/` when its backend believes that it is served at `/`.
//!
//! URLs in response headers get the prefix. Bodies are never rewritten, so a page can still ask for `/app.js`; that request is
//! redirected to the prefix in its `Referer`.
//!
//! Invariant: the token is only added to URLs of the origin that the client has already sent it to.

use crate::http::headers::mentions;
use crate::http::location::{path_at_backend, split_authority};
use crate::http::request::{self, STATIC_TOKEN};
use holdfast_api::key_url::PARAMETER;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use std::net::SocketAddr;

/// The minimum length of a connection token, which encodes a nonce, an authentication tag and a secret.
const ISSUED_TOKEN_BYTES_MIN: usize = 128;
/// The minimum length of a static token, which all users of a backend share and which contains a secret.
pub(crate) const STATIC_TOKEN_BYTES_MIN: usize = 32;
/// Limits the growth of a response's headers. Tokens are long, and a backend can send thousands of links.
const GROWTH_BYTES_MAX: usize = 64 * 1024;

/// Guesses from its shape whether `segment` is a token. Asking a controller would delay each rewritten link,
/// and would fail during outages.
fn looks_like_token(segment: &str) -> bool {
    let is_static = segment.starts_with(STATIC_TOKEN);
    segment.len() >= if is_static { STATIC_TOKEN_BYTES_MIN } else { ISSUED_TOKEN_BYTES_MIN }
        && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
}

fn first_segment(path: &str) -> &str {
    path.strip_prefix('/').and_then(|path| path.split(['/', '?', '#']).next()).unwrap_or_default()
}

fn is_same_host(one: &str, other: &str) -> bool {
    fn without_default_port(host: &str) -> &str {
        host.strip_suffix(":443").or_else(|| host.strip_suffix(":80")).unwrap_or(host)
    }
    without_default_port(one).eq_ignore_ascii_case(without_default_port(other))
}

/// Returns the redirect target for a request that has no token, but whose same-origin `Referer` has one.
///
/// Unlike forwarding, a redirect keeps the token in the URL, and so in the `Referer` of later requests.
pub(crate) fn redirect_under_token(parts: &Parts) -> Option<HeaderValue> {
    let referer = parts.headers.get(header::REFERER)?;
    let target = parts.uri.path_and_query()?.as_str();
    if !target.starts_with('/') || looks_like_token(first_segment(target)) {
        return None;
    }
    let (authority, path) = split_authority(referer.to_str().ok()?)?;
    let token = first_segment(path);
    // Check `Sec-Fetch-Site` too: a request redirected by another site can still carry the page's `Referer`.
    let is_same_origin = parts.headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin")
        && is_same_host(authority, request::host(parts).ok()?.to_str().ok()?);
    (is_same_origin && looks_like_token(token))
        .then(|| HeaderValue::from_bytes(format!("/{token}{target}").as_bytes()).ok())?
}

/// Removes a `Referer` that would show the backend a path token other than `token`, or a key URL's token.
pub(crate) fn hide_other_tokens(headers: &mut HeaderMap, token: &str) {
    let is_of_other = |referer: &HeaderValue| {
        let segment = referer.to_str().ok().and_then(split_authority).map(|(_, path)| first_segment(path));
        segment.is_some_and(|segment| segment != token && looks_like_token(segment))
            || mentions(referer.as_bytes(), PARAMETER)
    };
    if headers.get_all(header::REFERER).iter().any(is_of_other) {
        headers.remove(header::REFERER);
    }
}

/// Adds the `/TOKEN` prefix to the URLs in the headers of one response.
pub(crate) struct Prefix<'a> {
    token: &'a str,
    host: &'a HeaderValue,
    is_tls: bool,
    backend: SocketAddr,
    growth_bytes_left: usize,
}

impl<'a> Prefix<'a> {
    pub(crate) fn new(token: &'a str, host: &'a HeaderValue, is_tls: bool, backend: SocketAddr) -> Self {
        Self { token, host, is_tls, backend, growth_bytes_left: GROWTH_BYTES_MAX }
    }

    pub(crate) fn add_to(mut self, headers: &mut HeaderMap) {
        for (name, value) in headers.iter_mut() {
            let rewrite = match *name {
                header::LOCATION | header::CONTENT_LOCATION => Self::url,
                header::REFRESH => Self::refresh,
                header::LINK => Self::links,
                header::SET_COOKIE => Self::cookie,
                header::REFERRER_POLICY => Self::referrer_policy,
                _ => continue,
            };
            let rewritten = str::from_utf8(value.as_bytes()).ok().and_then(|text| rewrite(&mut self, text));
            if let Some(rewritten) = rewritten.and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok())
            {
                *value = rewritten;
            }
        }
    }

    /// Returns `url` with the token prefix, or `None` if it needs no change.
    fn url(&mut self, url: &str) -> Option<String> {
        let (origin, path) = match split_authority(url) {
            None => ("", url.starts_with('/').then_some(url)?),
            Some((_, path)) if path_at_backend(url, self.host, self.backend).is_some() => ("", path),
            Some((authority, path)) if is_same_host(authority, self.host.to_str().ok()?) => {
                // Drop an `http:` origin, so that the client keeps its own scheme. Many backends write
                // `http:` even for TLS clients, which would send the token in the clear.
                let is_http = url.get(..5).is_some_and(|scheme| scheme.eq_ignore_ascii_case("http:"));
                let keeps_origin = !is_http || (!self.is_tls && self.has_token(path));
                (if keeps_origin { url.strip_suffix(path).unwrap_or_default() } else { "" }, path)
            }
            Some(_) => return None,
        };
        if self.has_token(path) {
            return Some(format!("{origin}{path}"));
        }
        self.growth_bytes_left = self.growth_bytes_left.checked_sub(self.token.len())?;
        Some(format!("{origin}/{}/{}", self.token, path.strip_prefix('/').unwrap_or(path)))
    }

    /// Returns whether `path` already begins with this token, or with another backend's.
    fn has_token(&self, path: &str) -> bool {
        first_segment(path) == self.token || looks_like_token(first_segment(path))
    }

    /// Rewrites a `Refresh` header such as `5; url=/next`, where `url=` and quotes are optional.
    fn refresh(&mut self, value: &str) -> Option<String> {
        let (seconds, rest) = value.split_once([';', ','])?;
        let named = rest.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("url"));
        let url = named.map_or(rest, |(_, url)| url).trim().trim_matches(['"', '\'']);
        Some(format!("{seconds}; url={}", self.url(url)?))
    }

    /// Rewrites a `Link` header such as `</a.css>; rel=preload, </page/2>; rel=next`.
    fn links(&mut self, value: &str) -> Option<String> {
        let rewrite = |link: &str| {
            let found = link.strip_suffix('>').and_then(|link| link.rsplit_once('<'));
            let rewritten = found.and_then(|(before, url)| Some(format!("{before}<{}>", self.url(url)?)));
            rewritten.unwrap_or_else(|| link.to_owned())
        };
        Some(value.split_inclusive('>').map(rewrite).collect())
    }

    /// Relaxes `Referrer-Policy` so that same-origin requests carry the path, which [`redirect_under_token`] needs.
    fn referrer_policy(&mut self, value: &str) -> Option<String> {
        let policies = value.split(',').map(|policy| match policy.trim() {
            "no-referrer" => "same-origin",
            "origin" => "origin-when-cross-origin",
            "strict-origin" => "strict-origin-when-cross-origin",
            other => other,
        });
        // Change nothing for a static token: the backend sees that token, so its URLs already include it.
        (!self.token.starts_with(STATIC_TOKEN)).then(|| policies.collect::<Vec<_>>().join(", "))
    }

    /// Adds `/TOKEN` to a cookie's `Path`. A cookie with `Path=/` must outlive the token, so it is left for
    /// the module `cookie_scope` to confine.
    fn cookie(&mut self, value: &str) -> Option<String> {
        let (cookie, attributes) = value.split_once(';')?;
        let rewrite = |attribute: &str| {
            let path = attribute.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("path"));
            let path = path.map(|(_, path)| path.trim()).filter(|path| *path != "/");
            path.and_then(|path| self.url(path))
                .map_or_else(|| format!(";{attribute}"), |path| format!("; Path={path}"))
        };
        Some(cookie.to_owned() + &attributes.split(';').map(rewrite).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    /// Replaces `TOKEN` and `OTHER` with what has the shape of tokens.
    fn with_tokens(text: &str) -> String {
        text.replace("TOKEN", &"At-_".repeat(40)).replace("OTHER", &format!("s.ba-2.{}", "x".repeat(32)))
    }

    fn rewritten(name: &'static str, value: &str, is_tls: bool) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(name, with_tokens(value).into_bytes().try_into().unwrap());
        let token = with_tokens("TOKEN");
        let host = HeaderValue::from_static("c.example");
        Prefix::new(&token, &host, is_tls, "10.0.0.5:4000".parse().unwrap()).add_to(&mut headers);
        String::from_utf8(headers[name].as_bytes().to_vec()).unwrap()
    }

    #[test]
    fn urls_of_this_origin_get_the_prefix_once() {
        for (name, sent, expected) in [
            ("location", "/", "/TOKEN/"),
            ("location", "/dä/?next=http://a/b#c", "/TOKEN/dä/?next=http://a/b#c"),
            ("location", "/\\other.example", "/TOKEN/\\other.example"),
            ("location", "https://C.example:443/a", "https://C.example:443/TOKEN/a"),
            ("location", "https://c.example?q", "https://c.example/TOKEN/?q"),
            ("location", "//c.example/a", "//c.example/TOKEN/a"),
            ("location", "http://c.example/a", "/TOKEN/a"),
            ("location", "HTTP://c.example//other.example", "/TOKEN//other.example"),
            ("location", "http://c.example/TOKEN/a", "/TOKEN/a"),
            ("location", "http://10.0.0.5:4000/a", "/TOKEN/a"),
            ("location", "http://c.example:4000/a", "/TOKEN/a"),
            ("location", "http://c.example:8080/a", "/TOKEN/a"),
            ("location", "http://localhost:4000/TOKEN/a", "/TOKEN/a"),
            ("content-location", "/a.json", "/TOKEN/a.json"),
            ("refresh", "0;URL='/a?b=c'", "0; url=/TOKEN/a?b=c"),
            ("refresh", "3, /a?b=c", "3; url=/TOKEN/a?b=c"),
            ("link", "</a>; rel=next, <//b/c>,</d,e>", "</TOKEN/a>; rel=next, <//b/c>,</TOKEN/d,e>"),
            ("referrer-policy", "no-referrer,strict-origin", "same-origin, strict-origin-when-cross-origin"),
            ("set-cookie", "path=/a;path=/app; HttpOnly", "path=/a; Path=/TOKEN/app; HttpOnly"),
        ] {
            assert_eq!(rewritten(name, sent, true), with_tokens(expected), "{name}: {sent}");
        }
        assert_eq!(rewritten("location", "http://c.example/a", false), with_tokens("/TOKEN/a"));
    }

    #[test]
    fn what_works_or_leads_elsewhere_is_unchanged() {
        let locations = [
            "next",
            "../a//b",
            "?q",
            "/TOKEN",
            "/TOKEN?q",
            "http://c.example/TOKEN/a",
            "/OTHER/",
            "https://c.example/OTHER/a",
            "//other.example/a",
            "https://sub.c.example/a",
            "https://c.example:8443/a",
            "https://c.example.other.example/a",
            "https://c.example@other.example/a",
            "http://localhost:4001/callback",
            "app://c.example/a",
        ];
        let others = [
            ("refresh", "5"),
            ("set-cookie", "__Host-a=1; Path=/; Secure"),
            ("set-cookie", "a=1; Path=/TOKEN/"),
            ("x-other", "/a"),
        ];
        for (name, sent) in locations.map(|url| ("location", url)).into_iter().chain(others) {
            assert_eq!(rewritten(name, sent, false), with_tokens(sent), "{name}: {sent}");
        }
    }

    #[test]
    fn headers_grow_by_a_bounded_amount() {
        let links = "</>,".repeat(10_000);
        assert!(rewritten("link", &links, true).len() < links.len() + 2 * GROWTH_BYTES_MAX);
    }

    #[test]
    fn only_a_page_of_the_same_origin_lends_its_token() {
        const PAGE: &str = "https://c.example/TOKEN/page?q";
        for (target, referer, site, expected) in [
            ("/a.js?v=1", PAGE, Some("same-origin"), Some("/TOKEN/a.js?v=1")),
            ("/", "http://c.example/OTHER", None, Some("/OTHER/")),
            ("/s.min.js", PAGE, None, Some("/TOKEN/s.min.js")),
            ("//other.example/", PAGE, None, Some("/TOKEN//other.example/")),
            ("/dä?ö", PAGE, None, Some("/TOKEN/dä?ö")),
            ("/TOKEN/a", PAGE, None, None),
            ("/OTHER/a", PAGE, None, None),
            ("/a", PAGE, Some("cross-site"), None),
            ("/a", PAGE, Some("same-site"), None),
            ("/a", "https://sub.c.example/TOKEN/", None, None),
            ("/a", "https://c.example/", None, None),
            ("/a", "https://c.example/page", None, None),
            ("/a", "https://c.example/\\TOKEN.other.example/", None, None),
            ("/a", "/TOKEN/", None, None),
            ("*", PAGE, None, None),
        ] {
            let request = Request::get(with_tokens(target)).header("host", "c.example");
            let request = site.iter().fold(request, |request, site| request.header("sec-fetch-site", *site));
            let (parts, ()) = request.header("referer", with_tokens(referer)).body(()).unwrap().into_parts();
            let to =
                redirect_under_token(&parts).map(|to| String::from_utf8(to.as_bytes().to_vec()).unwrap());
            assert_eq!(to, expected.map(with_tokens), "{target} from {referer}");
        }
    }
}
