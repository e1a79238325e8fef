//! One log line for each request, written when its response has been sent or has failed.
//!
//! Tokens are secrets, so the log omits the query, and the first path segment if it can be a token.

use crate::http::prefix::STATIC_TOKEN_BYTES_MIN;
use crate::http::request::is_base64url;
use crate::metrics::Metrics;
use crate::routing::route::Route;
use holdfast_api::key_url::PARAMETER;
use holdfast_types::text::truncated;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Uri};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Maximum length of a request id that is adopted from a request header.
const ID_BYTES_MAX: usize = 64;
const METHOD_BYTES_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 1024;
/// The status logged if the client disconnects before the response, as in nginx.
const CLIENT_GONE: u16 = 499;

/// Returns the id for a request's log line and headers: `given` if it is valid, or else a new one.
pub(crate) fn request_id(given: Option<&HeaderValue>) -> HeaderValue {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    if let Some(id) = given.filter(|id| is_base64url(id.as_bytes(), ID_BYTES_MAX)) {
        return id.clone();
    }
    // Seed the counter randomly at the first request, so that the ids of two proxies differ.
    let _ = NEXT.compare_exchange(0, rand::random::<u64>() | 1, Ordering::Relaxed, Ordering::Relaxed);
    let id = format!("{:016x}", NEXT.fetch_add(1, Ordering::Relaxed));
    HeaderValue::try_from(id).unwrap_or_else(|_| HeaderValue::from_static("0"))
}

/// The access log entry of a request. Dropping it writes the line.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) id: HeaderValue,
    /// Whether the request is to a key's own host name, rather than to a `/TOKEN/` URL.
    pub(crate) for_key: bool,
    metrics: Arc<Metrics>,
    begun: Instant,
    peer: IpAddr,
    method: Method,
    uri: Uri,
    status: Option<StatusCode>,
    pub(crate) backend: Option<String>,
    /// The [`Route::key_id`] of `backend`.
    pub(crate) key_id: String,
    bytes: u64,
}

impl Record {
    pub(crate) fn new(id: HeaderValue, metrics: Arc<Metrics>, peer: IpAddr, request: &Parts) -> Self {
        Self {
            id,
            for_key: false,
            metrics,
            begun: Instant::now(),
            peer,
            method: request.method.clone(),
            uri: request.uri.clone(),
            status: None,
            backend: None,
            key_id: String::new(),
            bytes: 0,
        }
    }

    pub(crate) fn answered(&mut self, status: StatusCode) {
        self.status = Some(status);
        self.metrics.answered(status, self.begun.elapsed());
    }

    pub(crate) fn set_route(&mut self, route: &Route) {
        self.backend = Some(route.backend.id.clone());
        self.key_id.clone_from(&route.key_id);
    }

    pub(crate) fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        tracing::info!(
            target: "holdfast_proxy::access",
            id = self.id.to_str().unwrap_or_default(),
            peer = %self.peer,
            method = %truncated(self.method.as_str(), METHOD_BYTES_MAX),
            path = logged_path(self.uri.path(), self.for_key),
            status = self.status.map_or(CLIENT_GONE, |status| status.as_u16()),
            backend = self.backend.as_deref().unwrap_or("-"),
            bytes = self.bytes,
            ms = self.begun.elapsed().as_millis(),
        );
    }
}

fn logged_path(path: &str, is_for_key: bool) -> &str {
    truncated(if is_for_key { key_path(path) } else { without_token(path) }, PATH_BYTES_MAX)
}

/// Strips the first segment from `path`.
fn without_token(path: &str) -> &str {
    // Skip extra slashes: `//TOKEN/path` results from a base URL with a trailing `/`.
    let rest = path.trim_start_matches('/');
    rest.find('/').map_or("/", |slash| &rest[slash..])
}

/// Redacts a path at a key's host, where a token can appear by mistake as `/TOKEN/` or after an encoded `?`.
fn key_path(path: &str) -> &str {
    let path = path.split(PARAMETER).next().unwrap_or_default();
    let first = path.split('/').find(|part| !part.is_empty()).unwrap_or_default();
    if first.len() < STATIC_TOKEN_BYTES_MIN { path } else { without_token(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_holds_no_token() {
        for (path, logged) in [
            ("/secret/a/b", "/a/b"),
            ("/secret", "/"),
            ("/s.secret/", "/"),
            ("/", "/"),
            ("*", "/"),
            ("//secret/a", "/a"),
        ] {
            assert_eq!(without_token(path), logged);
        }
    }

    #[test]
    fn a_keys_path_is_logged_whole_unless_it_holds_a_token() {
        assert_eq!(key_path("/api/kernels"), "/api/kernels");
        assert_eq!(key_path("/a/%3Fholdfast-token=secret"), "/a/%3F");
        assert_eq!(key_path(&format!("//{}/a", "secret".repeat(6))), "/a");
    }

    #[test]
    fn only_the_beginning_of_a_long_path_is_logged() {
        let path = format!("/a/{}", "ä".repeat(30_000));
        assert_eq!([false, true].map(|is_for_key| logged_path(&path, is_for_key).len()), [1023; 2]);
    }

    #[test]
    fn only_a_sound_id_is_taken_over() {
        let given = HeaderValue::from_static("lb-7_x");
        assert_eq!(request_id(Some(&given)), given);
        let first = request_id(None);
        assert_eq!(first.len(), 16);
        for bad in ["", "a b", "status=200"] {
            let id = request_id(Some(&HeaderValue::from_static(bad)));
            assert!(id != bad && id != first);
        }
    }
}
