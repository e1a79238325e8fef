//! Infers from a browser's headers which page caused a request.
//!
//! All keys' origins are one *site*, so despite `SameSite` a browser sends the cookie for another key's page.
//!
//! A key's service worker that relays a navigation hides whether it is for a tab or a frame. If a foreign
//! page caused that navigation, browsers send:
//!
//! | | `Sec-Fetch-Site`, `-Mode`, `-Dest` | `Origin` of a form |
//! | --- | --- | --- |
//! | Chromium | the true site, `navigate`, `empty` | the true one |
//! | Chromium, prefetch | `same-origin`, `navigate`, `empty` | |
//! | Firefox | `same-origin`, `same-origin`, `empty` | **the key's own** |
//! | Firefox, navigation preload | `same-origin`, `navigate`, the true destination | |
//!
//! Only `Referer` is accurate in all of these cases, though a page can suppress it.

use crate::http::cookie;
use crate::http::request::{has, is_rewritten_navigation};
use hyper::http::request::Parts;
use hyper::{Method, header};

/// Returns whether the request is a browser navigation, from a link or a form.
pub(crate) fn navigates(parts: &Parts) -> bool {
    has(parts, "sec-fetch-mode", "navigate") || is_for_tab(parts) || is_rewritten_navigation(parts)
}

/// Returns true if the response is certainly for a top-level tab, and not for a frame.
pub(super) fn is_for_tab(parts: &Parts) -> bool {
    has(parts, "sec-fetch-dest", "document")
}

/// Returns true if the response is certainly for a frame in another origin's page.
pub(super) fn is_for_foreign_frame(parts: &Parts) -> bool {
    !is_for_tab(parts) && !is_from_service_worker(parts) && !has(parts, "sec-fetch-site", "same-origin")
}

/// Returns whether the request is a `GET` navigation, excluding prefetches, which a page can cause unseen.
pub(super) fn is_visit(parts: &Parts) -> bool {
    parts.method == Method::GET && navigates(parts) && !parts.headers.contains_key("sec-purpose")
}

/// Returns whether the request is a navigation relayed by a service worker, and so may be for a frame.
pub(super) fn is_from_service_worker(parts: &Parts) -> bool {
    let is_preload = parts.headers.contains_key("service-worker-navigation-preload");
    navigates(parts) && (has(parts, "sec-fetch-dest", "empty") || (is_preload && !is_for_tab(parts)))
}

/// Returns whether the request claims to be same-origin and has no `Referer`.
pub(super) fn is_anonymous(parts: &Parts) -> bool {
    has(parts, "sec-fetch-site", "same-origin") && !parts.headers.contains_key(header::REFERER)
}

pub(super) fn may_use_cookie(parts: &Parts, origin: &str) -> bool {
    if is_from_service_worker(parts) && !can_trust_sender(parts, origin) {
        return false;
    }
    if parts.headers.contains_key(header::ORIGIN) || parts.headers.contains_key(header::UPGRADE) {
        return has(parts, "origin", origin);
    }
    (is_visit(parts) && is_for_tab(parts))
        || has(parts, "sec-fetch-site", "same-origin")
        || has(parts, "sec-fetch-site", "none")
}

/// Returns whether `Origin` and `Sec-Fetch-Site` can be trusted in a navigation through a service worker.
fn can_trust_sender(parts: &Parts, origin: &str) -> bool {
    let referer = parts.headers.get(header::REFERER).and_then(|referer| referer.to_str().ok());
    let is_like_chromium = has(parts, "sec-fetch-mode", "navigate") && has(parts, "sec-fetch-dest", "empty");
    // Without a `Referer`, take the login page's short-lived cookie as proof that the request came from it.
    let follows_page = is_anonymous(parts) && cookie::read(&parts.headers, cookie::PAGE).is_some();
    referer.and_then(|referer| referer.strip_prefix(origin)).is_some_and(|path| path.starts_with('/'))
        || (is_like_chromium && !parts.headers.contains_key("sec-purpose"))
        || (is_visit(parts) && follows_page)
}
