//! The proxy's own responses, and the headers that it adds to or removes from backends' responses.

use crate::http::headers::{ERROR, remove_hop_headers};
use crate::http::page::{PageIcon, page};
use crate::http::request::REQUEST_ID;
use bytes::Bytes;
use holdfast_api::proxy::NoRoute;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::response::Parts;
use hyper::{Method, Response, StatusCode};

/// The header that names the backend of a response. Plane's proxy sends the same one.
const BACKEND: HeaderName = HeaderName::from_static("x-plane-backend-id");
const SERVER: HeaderValue = HeaderValue::from_static("holdfast-proxy");
pub(crate) const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// The seconds until a client should retry, and until a status page reloads itself.
const RETRY_AFTER_S: &str = "1";
const OPEN_AGAIN: &str = "Go back to where you found it, and open it again.";
const KEEPS_TRYING: &str = "This page will keep trying.";
const RELOAD: &str = "Reload the page to try again.";

/// A response that the proxy generates itself, usually an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProxyError {
    #[error("{0}")]
    BadRequest(crate::http::request::Refusal),
    #[error("this token is not valid for this host name or port; use the URL as connect has returned it")]
    WrongHost,
    #[error("this address needs a token: open the key URL, or send holdfast-token or x-holdfast-token")]
    NoToken,
    #[error("the cookie counts only for requests from this key's own pages")]
    Foreign,
    #[error("the key is locked, as during an import or a restore, or belongs to another template or tag")]
    Held,
    #[error("this key is not running, and the request asked not to wake it")]
    Asleep,
    #[error("an operator has suspended the starts of this key")]
    Suspended,
    #[error("this key's backends fail to start; `holdfast keys logs KEY` says why")]
    Failing,
    #[error("this key's backends exit before they accept a connection; the request was not sent")]
    Exited,
    #[error("no drone can take this key at present")]
    NoDrone,
    #[error(
        "this key's files are unavailable: they are still being saved, or wait for a machine or an operator"
    )]
    FilesUnavailable,
    #[error(
        "no key can be started: a restored cluster has replaced this one, this one was just restored, or its \
         replicas' checksums differ. `holdfast cluster status` says whether an operator must act"
    )]
    Frozen,
    #[error("this key's previous backend is still ending, or its drone is silent")]
    Ending,
    #[error("this key's last backend has failed, and the next one starts in a moment")]
    BacksOff,
    #[error("the backend accepts no connection and has not been replaced yet; the request was not sent")]
    NotReplaced,
    #[error("the backend went away before it responded; it may have processed the request")]
    Interrupted,
    #[error("the backend may have processed the request, but the write may not be saved")]
    NotSaved,
    #[error("no session has this address; the URL may be cut off, or belong to another cluster")]
    Unknown,
    #[error("this host name is not known: no key has it, and it is not a name of this cluster")]
    UnknownHost,
    #[error("this address has expired; connect again for a new one")]
    Expired,
    #[error("this address was revoked")]
    Revoked,
    #[error("this session has ended, or has failed to start; its status URL says why")]
    Ended,
    /// The token is unknown, expired or revoked, or its backend has ended. The controller did not say which.
    #[error("this session has ended, or its address is not valid")]
    Gone,
    #[error("the proxy cannot read the route of this address; its `auth` may be nested too deeply")]
    UnreadableRoute,
    #[error("no controller can be reached to look up this address")]
    NoController,
    #[error("the backend is still starting")]
    Starting,
    #[error("too many requests are waiting for a backend")]
    Busy,
    #[error("the backend cannot be reached")]
    Unreachable,
    #[error("the backend sent an invalid response")]
    Invalid,
    #[error("the backend did not respond in time")]
    TimedOut,
    #[error("the request body did not arrive in time")]
    SlowBody,
    #[error("ready")]
    Ready,
    #[error("no controller is connected, or the proxy is stopping")]
    NotReady,
}

impl From<Option<NoRoute>> for ProxyError {
    fn from(reason: Option<NoRoute>) -> Self {
        match reason {
            Some(NoRoute::Unknown) => Self::Unknown,
            Some(NoRoute::Expired) => Self::Expired,
            Some(NoRoute::Revoked) => Self::Revoked,
            Some(NoRoute::Ended) => Self::Ended,
            Some(NoRoute::WrongHost) => Self::WrongHost,
            Some(NoRoute::Held) => Self::Held,
            Some(NoRoute::Suspended) => Self::Suspended,
            Some(NoRoute::Failing) => Self::Failing,
            Some(NoRoute::Exited) => Self::Exited,
            Some(NoRoute::NoDrone) => Self::NoDrone,
            Some(NoRoute::FilesUnavailable) => Self::FilesUnavailable,
            Some(NoRoute::Frozen) => Self::Frozen,
            Some(NoRoute::Starting) => Self::Starting,
            Some(NoRoute::Ending) => Self::Ending,
            Some(NoRoute::BacksOff) => Self::BacksOff,
            Some(NoRoute::Asleep) => Self::Asleep,
            Some(NoRoute::NeedsToken) => Self::NoToken,
            Some(NoRoute::Other) | None => Self::Gone,
        }
    }
}

impl ProxyError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::NoToken => StatusCode::UNAUTHORIZED,
            Self::WrongHost | Self::Foreign => StatusCode::FORBIDDEN,
            Self::Held => StatusCode::CONFLICT,
            Self::Suspended | Self::Failing | Self::NotReplaced | Self::FilesUnavailable => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Exited | Self::NoDrone | Self::Frozen | Self::Ending | Self::BacksOff => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Unknown | Self::UnknownHost => StatusCode::NOT_FOUND,
            Self::Expired | Self::Revoked | Self::Ended | Self::Gone => StatusCode::GONE,
            Self::Starting | Self::Busy | Self::NoController | Self::NotReady | Self::Asleep => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Unreachable
            | Self::Invalid
            | Self::Interrupted
            | Self::NotSaved
            | Self::UnreadableRoute => StatusCode::BAD_GATEWAY,
            Self::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Self::SlowBody => StatusCode::REQUEST_TIMEOUT,
            Self::Ready => StatusCode::OK,
        }
    }

    /// Returns the value of `x-holdfast-error`, or `None` for a success.
    fn code(self) -> Option<&'static str> {
        Some(match self {
            Self::Ready => return None,
            Self::BadRequest(_) => "bad_request",
            Self::NoToken => "no_token",
            Self::Foreign => "foreign",
            Self::WrongHost => "wrong_host",
            Self::Unknown | Self::UnknownHost => "unknown",
            Self::Held => "held",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Ended | Self::Gone => "ended",
            Self::Asleep => "asleep",
            Self::NotSaved => "not_saved",
            _ if self.status() == StatusCode::SERVICE_UNAVAILABLE => "not_sent",
            _ => "maybe_sent",
        })
    }

    /// Builds the response: an HTML page if `for_person`, and otherwise one line of text.
    pub(crate) fn response(self, for_person: bool, for_key: bool) -> Response<Bytes> {
        let text = if for_person { self.page(for_key) } else { format!("{self}\n") };
        let mut response = own(self.status(), text, if for_person { HTML } else { TEXT });
        let headers = response.headers_mut();
        if let Some(code) = self.code() {
            allow_other_origins(headers);
            headers.insert(ERROR, HeaderValue::from_static(code));
            headers.insert(
                header::ACCESS_CONTROL_EXPOSE_HEADERS,
                HeaderValue::from_static("x-holdfast-error, retry-after"),
            );
        }
        if self == Self::NoToken {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Holdfast-Token"));
        }
        if self.status() == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_S));
        }
        response
    }

    fn page(self, for_key: bool) -> String {
        // The proxy returns these errors only after making the request wait, so at a key's host the status
        // page can reload itself without a further delay.
        let was_held = matches!(
            self,
            Self::Starting | Self::Ending | Self::BacksOff | Self::NotReplaced | Self::NoController
        );
        let turning =
            PageIcon::Turning { reload_after_s: if for_key && was_held { "0" } else { RETRY_AFTER_S } };
        let (title, advice, sign) = match self {
            Self::Starting => {
                ("Your session is starting", "This page will open automatically in a moment.", turning)
            }
            Self::Busy | Self::NoController | Self::NotReady | Self::NotReplaced => {
                ("Your session cannot be reached right now", KEEPS_TRYING, turning)
            }
            Self::NoDrone => ("No machine can take your session right now", KEEPS_TRYING, turning),
            Self::FilesUnavailable => {
                ("Your session's files are not available right now", KEEPS_TRYING, turning)
            }
            Self::Frozen => ("No session can start while the service recovers", KEEPS_TRYING, turning),
            Self::Ending => ("Your previous session is still ending", KEEPS_TRYING, turning),
            Self::BacksOff => ("Your session has failed and will start again", KEEPS_TRYING, turning),
            Self::Exited => ("This session ends before it responds", RELOAD, PageIcon::Problem),
            Self::Unknown => (
                "There is no session at this address",
                "The address may be incomplete. Go back, or open the session again from where you started it.",
                PageIcon::Problem,
            ),
            Self::UnknownHost => (
                "This host name is not known",
                "No site is served under this name. Check the address for a typing error.",
                PageIcon::Problem,
            ),
            Self::NoToken => ("This session needs its link", OPEN_AGAIN, PageIcon::Problem),
            Self::Foreign => (
                "Another page cannot open this session",
                "Open it in a tab of its own. A frame needs its token, and a page in the template's allowed_origins.",
                PageIcon::Problem,
            ),
            Self::Held => ("This session is in use by something else", "Try again later.", PageIcon::Problem),
            Self::Suspended => {
                ("This session is suspended", "An operator must allow it to start again.", PageIcon::Ended)
            }
            Self::Asleep => ("This session is asleep", "This address does not wake it.", PageIcon::Ended),
            Self::Failing => ("This session fails to start", RELOAD, PageIcon::Problem),
            Self::Interrupted => (
                "This session was interrupted",
                "Your request may have been carried out, so it was not sent again. Reload the page to continue.",
                PageIcon::Problem,
            ),
            Self::NotSaved => (
                "Your change may not be saved",
                "Your request may have been carried out, so it was not sent again. Check the result before you repeat it.",
                PageIcon::Problem,
            ),
            Self::Expired if for_key => ("This address has expired", OPEN_AGAIN, PageIcon::Ended),
            Self::Expired => (
                "This address has expired",
                "Your session is still running. Go back to where you opened it, and open it again.",
                PageIcon::Ended,
            ),
            Self::Revoked => {
                ("Your access was revoked", "This address will not work any more.", PageIcon::Ended)
            }
            Self::Ended => (
                "This session has ended",
                "Go back to where you opened it, and open it again. This address will not work any more.",
                PageIcon::Ended,
            ),
            Self::Unreachable | Self::Invalid | Self::TimedOut => {
                ("This session is not responding", "Reload the page in a moment.", PageIcon::Problem)
            }
            Self::BadRequest(_)
            | Self::WrongHost
            | Self::Gone
            | Self::UnreadableRoute
            | Self::SlowBody
            | Self::Ready => ("This address does not work", OPEN_AGAIN, PageIcon::Problem),
        };
        page(title, advice, sign)
    }
}

/// Builds an uncacheable response with the given body.
pub(crate) fn own(status: StatusCode, text: String, content_type: HeaderValue) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response.headers_mut().insert(header::CACHE_CONTROL, NO_STORE);
    response
}

/// Builds a redirect. It must not be cached, since the same URL leads elsewhere with another `Referer`.
pub(crate) fn redirect(status: StatusCode, to: HeaderValue) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CACHE_CONTROL, NO_STORE);
    response.headers_mut().insert(header::LOCATION, to);
    response
}

/// Adds permissive CORS headers, unless the backend has set its own.
pub(crate) fn allow_other_origins(headers: &mut HeaderMap) {
    const CORS: [(HeaderName, HeaderValue); 3] = [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*")),
        (header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("*")),
        // `*` does not cover `Authorization`.
        (header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("*, Authorization")),
    ];
    if !CORS.iter().any(|(name, _)| headers.contains_key(name)) {
        headers.extend(CORS);
    }
}

pub(crate) fn add_general_headers(headers: &mut HeaderMap, id: HeaderValue) {
    headers.entry(header::SERVER).or_insert(SERVER);
    headers.insert(REQUEST_ID, id);
}

/// Removes origin-wide headers by which a backend could learn the tokens of other backends on the same host.
fn remove_headers_about_the_origin(headers: &mut HeaderMap, token: Option<&str>) {
    /// Headers that make a browser report each request to this origin, including its URL.
    const REPORTS: [&str; 2] = ["nel", "report-to"];
    /// Lets a service worker control more than the directory of its script.
    const WORKER_SCOPE: &str = "service-worker-allowed";
    for name in REPORTS {
        headers.remove(name);
    }
    // Without a path token the key has its own origin, so any service worker scope is safe.
    let Some(token) = token else { return };
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte);
    let is_own = |scope: &HeaderValue| {
        let below = scope.as_bytes().strip_prefix(b"/").and_then(|path| path.strip_prefix(token.as_bytes()));
        below.is_some_and(|rest| rest.starts_with(b"/") && rest.iter().copied().all(is_plain))
    };
    if !headers.get_all(WORKER_SCOPE).iter().all(is_own) {
        headers.remove(WORKER_SCOPE);
    }
}

/// Rewrites a backend's response head for the client. The caller restores an upgrade's hop-by-hop headers.
pub(crate) fn prepare(parts: &mut Parts, request: &Method, token: Option<&str>, backend: &str) {
    let is_empty = !parts.headers.contains_key(header::TRANSFER_ENCODING)
        && parts.headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0");
    remove_hop_headers(&mut parts.headers);
    parts.headers.remove(ERROR);
    remove_headers_about_the_origin(&mut parts.headers, token);
    // Let hyper write `Content-Length`, except for HEAD and 304, which have no body, and for a length of 0,
    // which hyper omits in HTTP/2.
    if !is_empty && *request != Method::HEAD && parts.status != StatusCode::NOT_MODIFIED {
        parts.headers.remove(header::CONTENT_LENGTH);
    }
    if let Ok(backend) = HeaderValue::from_str(backend) {
        parts.headers.insert(BACKEND, backend);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_speaks_only_for_its_own_path() {
        let left = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            remove_headers_about_the_origin(&mut headers, Some("t0"));
            !headers.is_empty()
        };
        assert!(!left("nel", r#"{"report_to":"a","max_age":9,"success_fraction":1}"#));
        assert!(!left("report-to", r#"{"group":"default","max_age":9,"endpoints":[]}"#));
        for (scope, stays) in [
            ("/t0/", true),
            ("/t0/app/", true),
            ("/", false),
            ("/t0", false),
            ("/t0x/", false),
            ("/t0/../", false),
            ("/t0/%2e%2e/", false),
            ("/t0/a\\..\\..\\", false),
            ("./", false),
        ] {
            assert_eq!(left("service-worker-allowed", scope), stays, "{scope}");
        }
        assert!(left("content-type", "text/html"));
    }
}
