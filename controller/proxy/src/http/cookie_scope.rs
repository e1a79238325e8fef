//! Keeps the cookies that a backend sets from reaching other keys.
//!
//! Every cookie loses its `Domain`, which would cover the hosts of other keys. That is enough at a key's own host.
//!
//! `/TOKEN/` URLs share a host, so a cookie with `Path=/` would reach all of their backends. `Path=/TOKEN` alone would end the
//! user's session at each new connect. So the browser stores the cookie as `NAME~KEY_ID` with `HttpOnly`, and the proxy passes it
//! to that key alone, as `NAME`. If scripts may read the cookie, they get a copy named `NAME` with `Path=/TOKEN`.

use crate::http::cookie::pairs;
use holdfast_api::key_url::is_label;
use hyper::header::{COOKIE, HeaderMap, HeaderValue, SET_COOKIE};
use std::collections::HashSet;

/// The value prefix that marks a stored cookie as readable by scripts (set without `HttpOnly`). A mark in the
/// name would break deletion, since applications omit `HttpOnly` when they delete a cookie.
const FOR_SCRIPTS: &str = "script~";
/// The longest `Path` attribute that browsers honour.
const PATH_BYTES_MAX: usize = 1024;
/// Maximum number of script-readable cookie copies that one response recreates.
const MISSING_COPIES_MAX: usize = 32;

struct SetCookie<'a> {
    name: &'a str,
    value: &'a str,
    attributes: Vec<&'a str>,
}

impl<'a> SetCookie<'a> {
    fn parse(line: &'a str) -> Self {
        let mut parts = line.split(';').map(str::trim_ascii);
        let (name, value) = split_pair(parts.next().unwrap_or_default());
        Self { name, value, attributes: parts.collect() }
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let attributes = self.attributes.iter().map(|attribute| split_attribute(attribute));
        attributes.filter(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    /// Formats all attributes except `names`, each preceded by `; `.
    fn without(&self, names: &[&str]) -> String {
        let is_named =
            |attribute| names.iter().any(|name| split_attribute(attribute).0.eq_ignore_ascii_case(name));
        self.attributes.iter().filter(|it| !is_named(it)).flat_map(|attribute| ["; ", attribute]).collect()
    }

    /// Returns a `Set-Cookie` value that deletes the cookie under the backend's original `Domain` and `Path`.
    /// A script or an older proxy may have stored the cookie with those, and that one would outlive a logout.
    fn deletion(&self) -> String {
        format!("{}=; Max-Age=0{}", self.name, self.without(&["max-age", "expires"]))
    }
}

/// Removes `Domain` from the cookies of a response.
pub(crate) fn confine_to_host(headers: &mut HeaderMap) {
    rewrite(headers, Vec::new(), without_domain);
}

fn without_domain(cookie: &SetCookie) -> Option<Vec<String>> {
    let SetCookie { name, value, .. } = cookie;
    cookie
        .has("domain")
        .then(|| vec![cookie.deletion(), format!("{name}={value}{}", cookie.without(&["domain"]))])
}

/// The cookies of one request to a `/TOKEN/` URL, and of its response.
pub(crate) struct KeyCookies<'a> {
    key_id: &'a str,
    token: &'a str,
    /// Whether the request path is just `/TOKEN`. Browsers then default a cookie's `Path` to `/`.
    is_bare_token: bool,
    /// `NAME=VALUE` of each script-readable cookie whose `Path=/TOKEN` copy the browser does not have yet.
    missing_copies: Vec<String>,
}

impl<'a> KeyCookies<'a> {
    /// Removes other keys' cookies from a request to `path`, and restores the names of this key's.
    pub(crate) fn filter(headers: &mut HeaderMap, key_id: &'a str, token: &'a str, path: &str) -> Self {
        let received = Vec::from_iter(pairs(headers).map(decode));
        let names = HashSet::<&str>::from_iter(received.iter().map(|pair| split_pair(pair).0));
        let mut passed = Vec::new();
        let mut missing_copies = Vec::new();
        for pair in &received {
            let (name, value) = split_pair(pair);
            match (split_owner(name), value.strip_prefix(FOR_SCRIPTS)) {
                (None, _) => passed.push(pair.clone()),
                (Some((_, owner)), _) if owner != key_id => {}
                (Some((name, _)), None) => passed.push(format!("{name}={value}")),
                // Skip `NAME~KEY_ID` if the browser also sent its copy `NAME`, which scripts can change. The
                // backend then sees the same value as the page's scripts.
                (Some((name, _)), Some(_)) if names.contains(name) => {}
                (Some((name, _)), Some(value)) => {
                    passed.push(format!("{name}={value}"));
                    missing_copies.push(format!("{name}={value}"));
                }
            }
        }
        match encode(&passed.join("; ")) {
            Some(passed) if !passed.is_empty() => headers.insert(COOKIE, passed),
            _ => headers.remove(COOKIE),
        };
        missing_copies.truncate(MISSING_COPIES_MAX);
        Self { key_id, token, is_bare_token: path.rfind('/') == Some(0), missing_copies }
    }

    /// Scopes the response's cookies to this key. Paths other than `/` must already have the token prefix.
    pub(crate) fn confine(&self, headers: &mut HeaderMap) {
        let copies = self.missing_copies.iter().filter_map(|pair| self.copy_for_scripts(pair, ""));
        rewrite(headers, copies.collect(), |cookie| {
            let SetCookie { name, value, .. } = cookie;
            if split_owner(name).is_some() {
                return Some(Vec::new());
            }
            let has_default_path = cookie.values("path").last().is_none_or(|path| !path.starts_with('/'));
            let is_at_root =
                cookie.values("path").any(|path| path == "/") || (self.is_bare_token && has_default_path);
            if !is_at_root {
                return without_domain(cookie);
            }
            let others = cookie.without(&["domain", "path", "httponly"]);
            let is_for_scripts = !cookie.has("httponly");
            let mark = if is_for_scripts { FOR_SCRIPTS } else { "" };
            let stored = format!("{name}~{}={mark}{value}; Path=/; HttpOnly{others}", self.key_id);
            let copy = self.copy_for_scripts(&format!("{name}={value}"), &others).filter(|_| is_for_scripts);
            Some([cookie.deletion(), stored].into_iter().chain(copy).collect())
        });
    }

    fn copy_for_scripts(&self, pair: &str, attributes: &str) -> Option<String> {
        (self.token.len() < PATH_BYTES_MAX).then(|| format!("{pair}; Path=/{}{attributes}", self.token))
    }
}

/// Rebuilds the `Set-Cookie` headers: first `lines`, then the response's own cookies. For each of the latter,
/// `replace` returns the header values that take its place, or `None` to keep it.
fn rewrite(
    headers: &mut HeaderMap,
    mut lines: Vec<String>,
    replace: impl Fn(&SetCookie) -> Option<Vec<String>>,
) {
    for line in headers.get_all(SET_COOKIE).iter().map(|line| decode(line.as_bytes())) {
        lines.extend(replace(&SetCookie::parse(&line)).unwrap_or_else(|| vec![line.clone()]));
    }
    headers.remove(SET_COOKIE);
    for line in lines.iter().filter_map(|line| encode(line)) {
        headers.append(SET_COOKIE, line);
    }
}

fn split_owner(name: &str) -> Option<(&str, &str)> {
    name.rsplit_once('~').filter(|(_, key_id)| is_label(key_id))
}

/// Splits `NAME=VALUE`. Browsers take a text without `=` for the value of a nameless cookie.
fn split_pair(pair: &str) -> (&str, &str) {
    if pair.contains('=') { split_attribute(pair) } else { ("", pair) }
}

fn split_attribute(attribute: &str) -> (&str, &str) {
    let (name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
    (name.trim_ascii(), value.trim_ascii())
}

/// Reads bytes as Latin-1, since a cookie need not be UTF-8.
fn decode(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn encode(text: &str) -> Option<HeaderValue> {
    HeaderValue::try_from(Vec::from_iter(text.chars().filter_map(|letter| u8::try_from(letter).ok()))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaa";

    fn headers(name: hyper::header::HeaderName, line: &str) -> HeaderMap {
        let line = line.replace("OWN", OWN).replace("OTHER", &"b".repeat(OWN.len()));
        HeaderMap::from_iter([(name, encode(&line).unwrap())])
    }

    fn lines(headers: &HeaderMap) -> Vec<String> {
        headers.values().map(|line| decode(line.as_bytes()).replace(OWN, "OWN")).collect()
    }

    /// Returns the cookies that the backend gets, and those that the browser gets.
    fn exchange(path: &str, cookie: &str, set_cookie: &str) -> (String, Vec<String>) {
        let mut request = headers(COOKIE, cookie);
        let mut response = headers(SET_COOKIE, set_cookie);
        KeyCookies::filter(&mut request, OWN, "t", path).confine(&mut response);
        (lines(&request).concat(), lines(&response))
    }

    #[test]
    fn a_backend_gets_its_keys_cookies_under_their_names_and_no_other_keys() {
        for (sent, passed) in [
            ("id~OTHER=1; id~OWN=\"\u{e4}=\"; plain~x=3", "id=\"\u{e4}=\"; plain~x=3"),
            ("id~OTHER=1", ""),
            ("csrf=new; csrf~OWN=script~old", "csrf=new"),
        ] {
            assert_eq!(exchange("/t/", sent, "a=1"), (passed.to_owned(), vec!["a=1".to_owned()]), "{sent}");
        }
    }

    #[test]
    fn a_cookie_for_the_whole_host_is_stored_under_the_id_of_its_key() {
        let cases: [(&str, &str, &[&str]); 5] = [
            (
                "/t/",
                "__Host-id=\u{ff}; path = /; Secure; httponly; Max-Age=9",
                &[
                    "__Host-id=; Max-Age=0; path = /; Secure; httponly",
                    "__Host-id~OWN=\u{ff}; Path=/; HttpOnly; Secure; Max-Age=9",
                ],
            ),
            (
                "/t/",
                "a=1; Path=/; Domain=c.example",
                &[
                    "a=; Max-Age=0; Path=/; Domain=c.example",
                    "a~OWN=script~1; Path=/; HttpOnly",
                    "a=1; Path=/t",
                ],
            ),
            ("/t", "a=1; HttpOnly", &["a=; Max-Age=0; HttpOnly", "a~OWN=1; Path=/; HttpOnly"]),
            ("/t/", "a=1; Path=/t/app", &["a=1; Path=/t/app"]),
            ("/t/", "id~OTHER=planted; Path=/", &[]),
        ];
        for (path, set, expected) in cases {
            assert_eq!(exchange(path, "", set).1, expected, "{set}");
        }
    }

    #[test]
    fn scripts_get_their_copy_again_under_a_new_token() {
        let (passed, set) = exchange("/t/", "csrf~OWN=script~1", "a=1");
        assert_eq!(passed, "csrf=1");
        assert_eq!(set, ["csrf=1; Path=/t", "a=1"]);
    }

    #[test]
    fn a_cookie_at_a_keys_host_loses_only_its_domain() {
        let mut response = headers(SET_COOKIE, "a=\u{ff}; DOMAIN=keys.example; Path=/; Max-Age=9");
        confine_to_host(&mut response);
        assert_eq!(
            lines(&response),
            ["a=; Max-Age=0; DOMAIN=keys.example; Path=/", "a=\u{ff}; Path=/; Max-Age=9"]
        );
    }
}
