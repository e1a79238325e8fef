//! Logs the requests that have an `x-request-id` header.
//!
//! Other requests are not logged: there can be more than ten thousand a second.

use crate::error::shortened;
use crate::limits::log_budget;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use holdfast_api::http::REQUEST_ID_HEADER;
use holdfast_api::{ApiErrorKind, request_id};

/// Prefix of the ids that clients use to match a lock grant to their request. These are not logged.
const CLAIM_ID_PREFIX: &str = "holdfast-claim-";

pub struct NamedRequest {
    request_id: String,
    method: Method,
    path: String,
}

impl NamedRequest {
    /// Captures what to log of a request, or returns `None` if it has no request id. Call this after
    /// authorisation, so that strangers cannot fill the log.
    pub fn of(request: &Request) -> Option<Self> {
        let request_id = request_id::of(request.headers())?.to_owned();
        Some(Self { request_id, method: request.method().clone(), path: shortened(request.uri().path()) })
    }

    pub fn log(self, response: Response) -> Response {
        let Self { request_id, method, path } = self;
        log_answer(&request_id, &method, &path, response.status(), response.extensions().get().copied());
        with_id(response, &request_id)
    }
}

pub fn with_id(mut response: Response, request_id: &str) -> Response {
    if let Ok(id) = HeaderValue::from_str(request_id) {
        response.headers_mut().insert(REQUEST_ID_HEADER, id);
    }
    response
}

/// Logs the result of a request or batched call that has a request id.
pub fn log_answer(
    request_id: &str,
    method: &Method,
    path: &str,
    status: StatusCode,
    refusal: Option<ApiErrorKind>,
) {
    if !request_id.starts_with(CLAIM_ID_PREFIX) && log_budget::may_log_line() {
        let what = format!("{method} {path}");
        let code = refusal.map(tracing::field::debug);
        tracing::info!(target: "holdfast::request", request_id, what, status = status.as_u16(), code, "answered");
    }
}

pub struct RequestId(pub Option<String>);

impl<S: Sync> FromRequestParts<S> for RequestId {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(Self(request_id::of(&parts.headers).map(str::to_owned)))
    }
}
