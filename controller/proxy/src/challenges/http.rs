//! Port 80: responds to HTTP-01 challenges, and redirects all other requests to HTTPS.

use crate::http::{request, response};
use bytes::Bytes;
use holdfast_api::key_url::host_name;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Response, StatusCode};

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// A fake ACME challenge token, which controllers fetch to check that a host name reaches their cluster.
const PROBE_TOKEN: &str = "holdfast-probe";
const TOKEN_BYTES_MAX: usize = 256;

/// Responds to a request on port 80. `thumbprint` ties a challenge response to the cluster's ACME account.
pub(super) fn respond(parts: &Parts, cluster: &str, thumbprint: Option<&str>) -> Response<Bytes> {
    let text = |status, text: String| response::own(status, text, response::TEXT);
    match (parts.uri.path().strip_prefix(CHALLENGE_PATH), thumbprint) {
        (Some(PROBE_TOKEN), _) => text(StatusCode::OK, cluster.to_owned()),
        (Some(token), Some(thumbprint)) if request::is_base64url(token.as_bytes(), TOKEN_BYTES_MAX) => {
            text(StatusCode::OK, format!("{token}.{thumbprint}"))
        }
        // Never redirect a challenge: the CA would follow it to a backend, which could obtain a certificate.
        (Some(_), _) => text(StatusCode::NOT_FOUND, "there is no such challenge\n".to_owned()),
        (None, _) => match https_url(parts, cluster) {
            Some(url) => response::redirect(StatusCode::PERMANENT_REDIRECT, url),
            None => text(StatusCode::BAD_REQUEST, "the request needs one host and a path\n".to_owned()),
        },
    }
}

/// Returns the request's `https` URL. It uses the port in `cluster`, since the listener's may be remapped.
fn https_url(parts: &Parts, cluster: &str) -> Option<HeaderValue> {
    let host = host_name(request::host(parts).ok()?.to_str().ok()?);
    let target = parts.uri.path_and_query().map(PathAndQuery::as_str).filter(|it| it.starts_with('/'))?;
    let url = match cluster.parse::<Authority>().ok()?.port_u16() {
        _ if host.is_empty() => return None,
        None | Some(443) => format!("https://{host}{target}"),
        Some(port) => format!("https://{host}:{port}{target}"),
    };
    HeaderValue::from_bytes(url.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(host: &str, path: &str) -> Response<Bytes> {
        let (parts, ()) = hyper::Request::get(path).header("host", host).body(()).unwrap().into_parts();
        respond(&parts, "connect.a.test", Some("print"))
    }

    #[test]
    fn a_challenge_is_never_redirected_and_only_a_token_is_echoed() {
        let challenge = |token: &str| get("b.test", &format!("{CHALLENGE_PATH}{token}"));
        assert_eq!(challenge("a-Z_9").into_body(), "a-Z_9.print");
        assert_eq!(challenge(PROBE_TOKEN).into_body(), "connect.a.test");
        for token in ["", "a.b", "%3Cb%3E", "a/b", &"a".repeat(TOKEN_BYTES_MAX + 1)] {
            assert_eq!(challenge(token).status(), 404, "{token}");
        }
    }

    #[test]
    fn a_redirect_keeps_the_host_the_path_and_the_query() {
        assert_eq!(get("B.test:80", "//c.test/?d=e").headers()["location"], "https://b.test//c.test/?d=e");
        assert_eq!(get("b.test", "/dä").headers()["location"], "https://b.test/dä");
        assert_eq!(get("[::1]", "/").headers()["location"], "https://[::1]/");
        for (host, path) in [("", "/"), (":80", "/"), ("a@b.test", "/"), ("b.test", "*")] {
            assert_eq!(get(host, path).status(), 400, "{host} {path}");
        }
    }
}
