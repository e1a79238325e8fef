//! The pages for logging in and out.
//!
//! `framers` are the other origins that may frame a page. With `None`, not even its own origin may.

use super::responses::frame_ancestors;
use crate::http::page::{PageIcon, escape, page, page_with_form};
use crate::http::response;
use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};

const SCRIPT: &str = concat!("<script type=\"module\">\n", include_str!("login.js"), "</script>");
/// The service worker by which `login.js` learns the URLs of this origin's tabs and frames.
const WORKER: &str = "onmessage = event => event.waitUntil(clients.matchAll({includeUncontrolled: true, type: 'window'})\
    .then(all => event.ports[0].postMessage(all.map(client => client.url))));\n";

/// Returns a page that exchanges any token in its URL for a cookie, and then opens the application.
pub(super) fn opening(status: StatusCode, framers: &[String]) -> Response<Bytes> {
    let form = format!(r#"<p id="note"></p><form method="post"><button>Continue</button></form>{SCRIPT}"#);
    respond(status, "Opening your session", "", &form, Some(framers))
}

/// Returns a page that asks before switching users. `old` is the user still logged in, if any. Confirming
/// posts a form to the same URL with the key's own `Origin` header, which other origins' pages cannot send.
pub(super) fn confirmation(
    old: Option<Option<&str>>,
    new: Option<&str>,
    framers: Option<&[String]>,
) -> Response<Bytes> {
    let name = |user: Option<&str>| {
        user.map_or("an unnamed user".into(), |user| format!("<bdi>{}</bdi>", escape(user)))
    };
    let (before, asks) = match old {
        Some(old) => (format!("You have this session open as {}.", name(old)), " data-asks"),
        None => ("Another user had this session open in this browser.".into(), ""),
    };
    let advice = format!("{before} The link that you followed is for {}.", name(new));
    let form = format!(
        r#"<p id="note">Any other open tab of this session will continue as the new user, so close those first.</p>
<form method="post"{asks}><a href="/">Do not switch</a><button>Switch</button></form>{SCRIPT}"#
    );
    let mut response = respond(StatusCode::CONFLICT, "Switch user?", &advice, &form, framers);
    response.headers_mut().insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    response
}

pub(super) fn logout(framers: Option<&[String]>) -> Response<Bytes> {
    let form = r#"<form method="post"><button>Log out</button></form>
<script>if (top !== self) document.forms[0].submit()</script>"#;
    respond(StatusCode::OK, "Log out?", "You will need a link to open this session again.", form, framers)
}

pub(super) fn logged_out() -> Response<Bytes> {
    let text = page("You are logged out", "You need a link to open this session again.", PageIcon::Ended);
    response::own(StatusCode::OK, text, response::HTML)
}

pub(super) fn worker() -> Response<Bytes> {
    let mut response = response::own(StatusCode::OK, WORKER.into(), response::TEXT);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/javascript"));
    response
}

fn respond(
    status: StatusCode,
    title: &str,
    advice: &str,
    form: &str,
    framers: Option<&[String]>,
) -> Response<Bytes> {
    let mut response =
        response::own(status, page_with_form(title, advice, PageIcon::Blank, form), response::HTML);
    let policy = framers.map_or(HeaderValue::from_static("frame-ancestors 'none'"), frame_ancestors);
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    // Use `strict-origin`, since with `no-referrer` the form would send `Origin: null`.
    response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("strict-origin"));
    response
}
