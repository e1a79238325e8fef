//! Forwards reads that only another controller can serve, with the caller's credentials.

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

/// Returns true if forwarding would take a secret that arrived over TLS and send it in plain text.
fn is_downgrade(from: &str, to: &str) -> bool {
    from.starts_with("https://") && !to.starts_with("https://")
}

/// Copies the headers that the other controller needs to authorise the caller.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    remove_connection_headers(&mut headers);
    // Drop `Host` and `Origin`: they name this controller, which has already checked them.
    for of_this_request in [header::HOST, header::ORIGIN, FETCH_SITE, header::CONTENT_LENGTH, header::EXPECT]
    {
        headers.remove(of_this_request);
    }
    headers.insert(FORWARDED, HeaderValue::from_static("true"));
    headers
}

/// Forwards a GET to `member`. Returns `None` if it is unreachable or does not respond `within` the limit. A
/// TLS mismatch, as during a TLS rollout, fails with `NoLeader`, so that clients try another controller.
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
        tracing::warn!(member, url, "refused to forward a request without TLS: it holds a secret");
        return Err(not_sent(format!("it has no TLS; send the request to {url}")));
    }
    let request = app.http.get(format!("{}{path}", url.trim_end_matches('/')));
    let request = request.headers(forwarded_headers(headers));
    let received = match timeout(within, request.send()).await {
        Ok(Ok(received)) => received,
        Ok(Err(error)) => {
            let why = if error.is_connect() { holdfast_tls::explain(&error) } else { None };
            tracing::warn!(%error, member, why = why.as_deref(), "failed to forward a request");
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
