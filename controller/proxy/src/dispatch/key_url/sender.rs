//! What a browser's headers say about the page that has caused a request. No IO in here.
//!
//! All keys' origins are one *site*, so despite `SameSite` a browser sends the cookie for another key's page.
//!
//! A key's service worker that passes a navigation on hides whether it is for a tab or a frame. For one that a foreign page has
//! caused, browsers then send:
//!
//! | | `Sec-Fetch-Site`, `-Mode`, `-Dest` | `Origin` of a form |
//! | --- | --- | --- |
//! | Chromium | the true site, `navigate`, `empty` | the true one |
//! | Chromium, prefetch | `same-origin`, `navigate`, `empty` | |
//! | Firefox | `same-origin`, `same-origin`, `empty` | **the key's own** |
//! | Firefox, navigation preload | `same-origin`, `navigate`, the true destination | |
//!
//! Only `Referer` is true in all of these, though a page can suppress it.

use crate::http::cookie;
use crate::http::request::{has, is_rewritten_navigation};
use hyper::http::request::Parts;
use hyper::{Method, header};

/// Whether a browser will display the response, be it to a link or to a form.
pub(crate) fn navigates(parts: &Parts) -> bool {
    has(parts, "sec-fetch-mode", "navigate") || is_for_tab(parts) || is_rewritten_navigation(parts)
}

/// Whether it is certain that no frame will display the response.
pub(super) fn is_for_tab(parts: &Parts) -> bool {
    has(parts, "sec-fetch-dest", "document")
}

/// Whether it is certain that a frame in another origin's page will display the response.
pub(super) fn is_for_foreign_frame(parts: &Parts) -> bool {
    !is_for_tab(parts) && !is_passed_on(parts) && !has(parts, "sec-fetch-site", "same-origin")
}

/// Whether it is a `GET` navigation. A prefetch claims to be one too, but a page can cause it unseen.
pub(super) fn is_visit(parts: &Parts) -> bool {
    parts.method == Method::GET && navigates(parts) && !parts.headers.contains_key("sec-purpose")
}

/// Whether it is a navigation through a service worker that may be for a frame.
pub(super) fn is_passed_on(parts: &Parts) -> bool {
    let is_preload = parts.headers.contains_key("service-worker-navigation-preload");
    navigates(parts) && (has(parts, "sec-fetch-dest", "empty") || (is_preload && !is_for_tab(parts)))
}

/// Whether nothing in the request points to another origin.
pub(super) fn is_anonymous(parts: &Parts) -> bool {
    has(parts, "sec-fetch-site", "same-origin") && !parts.headers.contains_key(header::REFERER)
}

pub(super) fn may_use_cookie(parts: &Parts, origin: &str) -> bool {
    if is_passed_on(parts) && !has_true_sender(parts, origin) {
        return false;
    }
    if parts.headers.contains_key(header::ORIGIN) || parts.headers.contains_key(header::UPGRADE) {
        return has(parts, "origin", origin);
    }
    (is_visit(parts) && is_for_tab(parts))
        || has(parts, "sec-fetch-site", "same-origin")
        || has(parts, "sec-fetch-site", "none")
}

/// Whether `Origin` and `Sec-Fetch-Site` of a navigation through a service worker can be believed.
fn has_true_sender(parts: &Parts, origin: &str) -> bool {
    let referer = parts.headers.get(header::REFERER).and_then(|referer| referer.to_str().ok());
    let is_like_chromium = has(parts, "sec-fetch-mode", "navigate") && has(parts, "sec-fetch-dest", "empty");
    // A browser that never sends `Referer` could otherwise not get past the proxy's page.
    let follows_page = is_anonymous(parts) && cookie::read(&parts.headers, cookie::PAGE).is_some();
    referer.and_then(|referer| referer.strip_prefix(origin)).is_some_and(|path| path.starts_with('/'))
        || (is_like_chromium && !parts.headers.contains_key("sec-purpose"))
        || (is_visit(parts) && follows_page)
}
