//! The responses at a key's origin: those of the cookie exchange, and what is added to a backend's. No IO in here.

use super::access::{Access, Via};
use crate::cookie;
use crate::headers::{mentions, remove_values};
use crate::page::{Sign, escape, page};
use crate::response::{self, Own};
use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};

/// Sets the cookie, and takes the token out of the address bar.
pub(super) fn exchanged(access: &Access, expires_in_ms: u64) -> Result<Response<Bytes>, Own> {
    let value = |text: String| HeaderValue::try_from(text).map_err(|_| Own::Unknown);
    let mut response = response::redirect(StatusCode::SEE_OTHER, value(access.clean_url())?);
    let headers = response.headers_mut();
    headers.insert(header::SET_COOKIE, value(cookie::write(&access.token, expires_in_ms))?);
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(response)
}

/// Asks before a link makes a person work under another name. Its form posts to the same URL, with an `Origin` that no foreign
/// page can send.
pub(super) fn confirmation(old: Option<&str>, new: Option<&str>) -> Response<Bytes> {
    let [old, new] = [old, new]
        .map(|user| user.map_or("an unnamed user".into(), |user| format!("<bdi>{}</bdi>", escape(user))));
    let advice = format!("You have this session open as {old}. The link that you followed is for {new}.");
    let mut response =
        response::own(StatusCode::CONFLICT, page("Switch user?", &advice, Sign::Question), true);
    for (name, value) in [
        ("content-security-policy", "frame-ancestors 'none'"),
        ("cross-origin-opener-policy", "same-origin"),
        // With `no-referrer` the form would send `Origin: null`.
        ("referrer-policy", "strict-origin"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Keeps a backend's response from the cookie, and other origins from the response. The pages of all keys share the browser's
/// cache, from which they could load it without a request that the proxy can refuse.
pub(super) fn isolate<B>(response: &mut Response<B>, via: &Via) {
    let is_update = response.status() == StatusCode::NOT_MODIFIED;
    let headers = response.headers_mut();
    cookie::protect(headers);
    // It would clear the cookies of all keys.
    remove_values(headers, "clear-site-data", |types| mentions(types, "cookies") || mentions(types, "*"));
    for (name, value) in [
        (header::VARY, "cookie, x-holdfast-token, sec-fetch-site, sec-fetch-dest"),
        (header::CONTENT_SECURITY_POLICY, "frame-ancestors 'self'"),
    ] {
        // A header of a 304 replaces the stored one, which holds the backend's own values too.
        if !is_update || headers.contains_key(&name) {
            headers.append(name, HeaderValue::from_static(value));
        }
    }
    if *via == Via::Cookie {
        headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    }
}
