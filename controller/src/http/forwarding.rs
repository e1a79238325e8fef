//! Reads that only another controller can serve are forwarded to it, in the caller's name.

use super::browsers::FETCH_SITE;
use crate::app::App;
use crate::error::Failure;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use axum::response::Response;
use holdfast_api::ApiErrorKind;
use holdfast_api::headers::remove_connection_headers;
use std::time::Duration;
use tokio::time::timeout;

/// Marks a request that another controller has forwarded. It is not forwarded again.
const FORWARDED: HeaderName = HeaderName::from_static("x-holdfast-passed-on");

pub fn was_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(FORWARDED)
}

/// Whether a secret that came by TLS would leave without it.
fn is_downgrade(from: &str, to: &str) -> bool {
    from.starts_with("https://") && !to.starts_with("https://")
}

/// The headers by which the other controller, or its service of `--forward-auth`, decides about the caller.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    remove_connection_headers(&mut headers);
    // The page was checked here, by the name of this controller.
    for of_this_request in [header::HOST, header::ORIGIN, FETCH_SITE, header::CONTENT_LENGTH, header::EXPECT]
    {
        headers.remove(of_this_request);
    }
    headers.insert(FORWARDED, HeaderValue::from_static("true"));
    headers
}

/// That member's response to a GET. `None` if it can't be reached, or does not begin to respond `within` this
/// time. An error says that TLS has kept the request from being sent, as while TLS is turned on for one
/// controller after another. It makes clients try the next controller.
pub async fn forward(
    app: &App,
    member: u64,
    uri: &Uri,
    headers: &HeaderMap,
    within: Duration,
) -> Result<Option<Response>, Failure> {
    let not_sent = |why: String| {
        let message = format!("this controller cannot forward the request to controller {member}: {why}");
        Failure::new(ApiErrorKind::NoLeader, message)
    };
    let members = app.store.status().members;
    let url = members.into_iter().find(|other| other.id == member).and_then(|other| other.url);
    let Some((url, path)) = url.zip(uri.path_and_query()) else { return Ok(None) };
    if is_downgrade(&app.settings.advertise_url, &url) {
        tracing::warn!(member, url, "a request is not passed on without TLS: it holds a secret");
        return Err(not_sent(format!("it has no TLS; send the request to {url}")));
    }
    let request = app.http.get(format!("{}{path}", url.trim_end_matches('/')));
    let request = request.headers(forwarded_headers(headers));
    let received = match timeout(within, request.send()).await {
        Ok(Ok(received)) => received,
        Ok(Err(error)) => {
            let why = if error.is_connect() { holdfast_tls::explain(&error) } else { None };
            tracing::warn!(%error, member, why = why.as_deref(), "a request can't be passed on");
            return why.map_or(Ok(None), |why| Err(not_sent(format!("{why}; check --ca and --client-cert"))));
        }
        Err(_) => return Ok(None),
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = received.status();
    for name in [header::CONTENT_TYPE, header::RETRY_AFTER] {
        if let Some(value) = received.headers().get(&name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    *response.body_mut() = Body::from_stream(received.bytes_stream());
    Ok(Some(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_says_who_asks_is_passed_on_and_never_without_tls() {
        let headers = [
            ("cookie", "a=b"),
            ("authorization", "Bearer x"),
            ("host", "h"),
            ("origin", "https://h"),
            ("sec-fetch-site", "same-site"),
        ];
        let headers = headers
            .into_iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let forwarded = forwarded_headers(&headers.collect());
        let mut names: Vec<_> = forwarded.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "cookie", "x-holdfast-passed-on"]);
        assert!(is_downgrade("https://a", "http://b") && !is_downgrade("https://a", "https://b"));
        assert!(!is_downgrade("http://a", "http://b"));
    }
}
