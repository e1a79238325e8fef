//! The proxy's cookies at a key's origin, which backends can neither see nor set.

use crate::http::headers::{mentions, remove_values};
use hyper::header::{self, HeaderMap, HeaderValue};

/// The cookie with the token. The `__Host-` prefix keeps sibling hosts from setting it. The other cookies'
/// names begin with this one, so that [`hide`] and [`protect`] cover them.
pub(crate) const TOKEN: &str = "__Host-holdfast";
/// The cookie with a hash of the last user who logged in. It reveals a change of user even after the token
/// has expired, when that user's tabs may still be open.
pub(crate) const USER: &str = "__Host-holdfast-user";
/// A short-lived cookie that the login page's script sets. It shows that a request came from that page, even
/// if the browser sends no `Referer`.
pub(crate) const PAGE: &str = "__Host-holdfast-page";
/// The longest cookie lifetime that browsers honour.
pub(crate) const AGE_S_MAX: u64 = 400 * 24 * 60 * 60;

/// Where a browser keeps a cookie. No request carries cookies from both jars, so they can share a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Jar {
    /// Holds the cookies of tabs and of same-site frames.
    Lax,
    /// Holds the cookies of frames embedded in one other site, even where third-party cookies are blocked.
    Partitioned,
}

/// Returns the `NAME=VALUE` pairs of all `Cookie` headers, as bytes since they need not be UTF-8.
pub(super) fn pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(header::COOKIE).iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

/// Returns the value of cookie `name`, or `None` if it occurs twice, since the proxy cannot have set both.
pub(crate) fn read<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = pairs(headers).filter_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    let value = values.next()?;
    if values.next().is_none() { str::from_utf8(value).ok() } else { None }
}

pub(crate) fn set(headers: &mut HeaderMap, name: &str, value: &str, age_s: u64, jar: Jar) {
    let same_site = if jar == Jar::Lax { "Lax" } else { "None; Partitioned" };
    let line = format!("{name}={value}; Max-Age={age_s}; Path=/; Secure; HttpOnly; SameSite={same_site}");
    if let Ok(line) = HeaderValue::try_from(line) {
        headers.append(header::SET_COOKIE, line);
    }
}

/// Removes the proxy's cookies from a request.
pub(crate) fn hide(headers: &mut HeaderMap) {
    let others = pairs(headers).filter(|pair| !mentions(pair, TOKEN)).collect::<Vec<_>>().join(&b"; "[..]);
    match HeaderValue::from_bytes(&others) {
        Ok(others) if !others.is_empty() => headers.insert(header::COOKIE, others),
        _ => headers.remove(header::COOKIE),
    };
}

/// Removes every `Set-Cookie` that could set one of the proxy's cookies. It matches the name anywhere in the
/// line, since a browser sends the nameless cookie `=NAME=VALUE` back as `NAME=VALUE`.
pub(crate) fn protect(headers: &mut HeaderMap) {
    remove_values(headers, "set-cookie", |value| mentions(value, TOKEN));
}
