//! The response headers at a key's origin: cookies, CORS and framing policy.

use super::access::{Access, Action};
use crate::http::cookie::{self, Jar};
use crate::http::cookie_scope::confine_to_host;
use crate::http::headers::{mentions, remove_values};
use crate::http::response::{self, ProxyError};
use crate::routing::route_table::Valid;
use bytes::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};

/// Sets the login cookies. For a navigation, also redirects to remove the token from the address bar.
pub(super) fn logged_in(
    access: &Access,
    valid: &Valid,
    jar: Jar,
    navigates: bool,
) -> Result<Response<Bytes>, ProxyError> {
    let mut response = if navigates {
        let url = HeaderValue::from_bytes(access.clean_url().as_bytes()).map_err(|_| ProxyError::Unknown)?;
        response::redirect(StatusCode::SEE_OTHER, url)
    } else {
        response::own(StatusCode::NO_CONTENT, String::new(), response::TEXT)
    };
    let headers = response.headers_mut();
    cookie::set(headers, cookie::TOKEN, &access.token, valid.expires_in_ms.div_ceil(1000), jar);
    cookie::set(headers, cookie::USER, &access.user_hash(valid.user.as_deref()), cookie::AGE_S_MAX, jar);
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(response)
}

/// Clears the browser's cache, so that Back cannot revive the last user's page with the new user's cookie.
pub(super) fn clear_cache(response: &mut Response<Bytes>) {
    response.headers_mut().insert("clear-site-data", HeaderValue::from_static(r#""cache""#));
}

/// Clears the token cookie, in both its `SameSite=Lax` and its `Partitioned` form.
pub(super) fn log_out(mut response: Response<Bytes>) -> Response<Bytes> {
    for jar in [Jar::Lax, Jar::Partitioned] {
        cookie::set(response.headers_mut(), cookie::TOKEN, "", 0, jar);
    }
    response
}

/// Returns a CORS preflight response that allows any request without credentials. A token is still required.
pub(super) fn preflight() -> Response<Bytes> {
    let mut response = response::own(StatusCode::NO_CONTENT, String::new(), response::TEXT);
    response::allow_other_origins(response.headers_mut());
    response.headers_mut().insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    response
}

/// Returns the CSP that lets only the key's own origin and the `allowed` ones frame a response.
pub(super) fn frame_ancestors(allowed: &[String]) -> HeaderValue {
    const OWN: &str = "frame-ancestors 'self'";
    let policy = allowed.iter().fold(OWN.to_owned(), |policy, origin| policy + " " + origin.as_str());
    HeaderValue::try_from(policy).unwrap_or(HeaderValue::from_static(OWN))
}

/// Makes a request unconditional. After a 304 the browser could keep a stale `frame-ancestors`.
pub(super) fn make_unconditional(request: &mut HeaderMap) {
    request.remove(header::IF_NONE_MATCH);
    request.remove(header::IF_MODIFIED_SINCE);
}

/// Keeps a backend from setting the proxy's cookies, and from setting or clearing other keys' cookies.
pub(super) fn protect_cookies(headers: &mut HeaderMap) {
    cookie::protect(headers);
    confine_to_host(headers);
    remove_values(headers, "clear-site-data", |types| mentions(types, "cookies") || mentions(types, "*"));
}

/// Keeps a backend's response from setting the proxy's cookies, and keeps other origins from loading it. All
/// keys' pages share one browser cache, so another key's page could otherwise load the cached response.
pub(super) fn isolate<B>(response: &mut Response<B>, access: &Access, allowed: &[String]) {
    let is_update = response.status() == StatusCode::NOT_MODIFIED;
    let headers = response.headers_mut();
    protect_cookies(headers);
    let vary = if allowed.is_empty() {
        "cookie, x-holdfast-token, sec-fetch-site, sec-fetch-dest"
    } else {
        "cookie, x-holdfast-token, sec-fetch-site, sec-fetch-dest, origin"
    };
    for (name, value) in [
        (header::VARY, HeaderValue::from_static(vary)),
        (header::CONTENT_SECURITY_POLICY, frame_ancestors(allowed)),
    ] {
        // On a 304, append the proxy's value only if the backend sent this header too. Browsers update cached
        // headers from a 304, so the proxy's value alone would overwrite the backend's.
        if !is_update || headers.contains_key(&name) {
            headers.append(name, value);
        }
    }
    if access.action == Action::Cookie {
        headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    } else if let Some(origin) = access.allowed_origin(allowed) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        headers.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_to_a_path_that_is_not_ascii() {
        let (parts, ()) = hyper::Request::get("/dä?holdfast-token=t").body(()).unwrap().into_parts();
        let access = Access::read(&parts, "k.test", true).unwrap();
        let valid = Valid { user: None, expires_in_ms: 1_000, allowed_origins: Vec::new() };
        let response = logged_in(&access, &valid, Jar::Lax, true).unwrap();
        assert_eq!(response.headers()[header::LOCATION], "https://k.test/dä");
    }
}
