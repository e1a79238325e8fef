//! Requests that only another controller can answer are passed on to it, in the caller's name.

use super::browsers::FETCH_SITE;
use crate::app::App;
use crate::error::Failure;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use holdfast_api::ApiErrorKind;
use holdfast_api::headers::remove_connection_headers;
use std::time::Duration;
use tokio::time::timeout;

/// Marks a request that another controller has passed on. It is not passed on again.
const PASSED_ON: HeaderName = HeaderName::from_static("x-holdfast-passed-on");

pub fn was_passed_on(headers: &HeaderMap) -> bool {
    headers.contains_key(PASSED_ON)
}

/// Whether a secret that came by TLS would leave without it.
fn is_downgrade(from: &str, to: &str) -> bool {
    from.starts_with("https://") && !to.starts_with("https://")
}

/// The headers by which the other controller, or its service of `--forward-auth`, decides about the caller.
fn passed_on(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    remove_connection_headers(&mut headers);
    // The page was checked here, by the name of this controller.
    for of_this_request in [header::HOST, header::ORIGIN, FETCH_SITE, header::CONTENT_LENGTH, header::EXPECT]
    {
        headers.remove(of_this_request);
    }
    headers.insert(PASSED_ON, HeaderValue::from_static("true"));
    headers
}

/// The answer of that member to a GET. `None` if it can't be reached, or does not begin to answer `within` this time.
pub async fn pass_on(
    app: &App,
    member: u64,
    uri: &Uri,
    headers: &HeaderMap,
    within: Duration,
) -> Option<Response> {
    send(app, member, (Method::GET, uri), headers, Bytes::new(), within).await.ok().flatten()
}

/// As [`pass_on`], for any request. Without an answer, it may have taken effect. If TLS keeps it from being sent, as while TLS is
/// turned on for one controller after another, the answer is an error by which clients try the next controller.
pub async fn pass_on_with(
    app: &App,
    member: u64,
    line: (Method, &Uri),
    headers: &HeaderMap,
    body: Bytes,
    within: Duration,
) -> Option<Response> {
    send(app, member, line, headers, body, within).await.unwrap_or_else(|why| {
        let message = format!("this controller cannot forward the request to controller {member}: {why}");
        Some(Failure::new(ApiErrorKind::NoLeader, message).into_response())
    })
}

/// An error says why TLS has kept the request from being sent.
async fn send(
    app: &App,
    member: u64,
    (method, uri): (Method, &Uri),
    headers: &HeaderMap,
    body: Bytes,
    within: Duration,
) -> Result<Option<Response>, String> {
    let members = app.store.status().members;
    let url = members.into_iter().find(|other| other.id == member).and_then(|other| other.url);
    let (Some(url), Some(path)) = (url, uri.path_and_query()) else { return Ok(None) };
    if is_downgrade(&app.settings.advertise_url, &url) {
        tracing::warn!(member, url, "a request is not passed on without TLS: it holds a secret");
        return Err(format!("it has no TLS; send the request to {url}"));
    }
    let request = app.http.request(method, format!("{}{path}", url.trim_end_matches('/')));
    let request = request.headers(passed_on(headers));
    let request = if body.is_empty() { request } else { request.body(body) };
    let answer = match timeout(within, request.send()).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => {
            let why = holdfast_tls::explain(&error).filter(|_| error.is_connect());
            tracing::warn!(%error, member, why = why.as_deref(), "a request can't be passed on");
            return why.map_or(Ok(None), |why| Err(format!("{why}; check --ca and --client-cert")));
        }
        Err(_) => return Ok(None),
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = answer.status();
    for name in [header::CONTENT_TYPE, header::RETRY_AFTER] {
        if let Some(value) = answer.headers().get(&name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    *response.body_mut() = Body::from_stream(answer.bytes_stream());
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
        let passed_on = passed_on(&headers.collect());
        let mut names: Vec<_> = passed_on.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "cookie", "x-holdfast-passed-on"]);
        assert!(is_downgrade("https://a", "http://b") && !is_downgrade("https://a", "https://b"));
        assert!(!is_downgrade("http://a", "http://b"));
    }
}
