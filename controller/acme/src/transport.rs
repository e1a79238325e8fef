//! The HTTP client for `instant-acme`. It adds timeouts, a response size limit, and `Retry-After` for errors.

use crate::error::{AcmeError, describe};
use bytes::Bytes;
use holdfast_tls::ClientTls;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use std::pin::Pin;
use std::time::Duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// Upper bound on a CA's `Retry-After`. One week is the longest period of a rate limit at Let's Encrypt.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The `User-Agent`. RFC 8555, 6.1, requires naming both the program and its ACME library.
const AGENT: &str = concat!("holdfast/", env!("CARGO_PKG_VERSION"), " instant-acme");

#[derive(Debug, Clone)]
pub struct CaTransport(reqwest::Client);

impl CaTransport {
    pub fn new() -> Result<Self, AcmeError> {
        let failed = |error: String| AcmeError::Unreachable(format!("cannot set up HTTPS: {error}"));
        let tls = ClientTls::new(None, None).map_err(|error| failed(error.to_string()))?;
        let client = holdfast_resolver::http::client(&tls, CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(REQUEST_TIMEOUT);
        client.build().map(Self).map_err(|error| failed(error.to_string()))
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, AcmeError> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        head.headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let request = self.0.request(head.method.clone(), head.uri.to_string()).headers(head.headers);
        let response = request.body(body.to_bytes()).send().await;
        let response = response.map_err(|error| cannot_reach(&head.uri, &error))?;
        let (mut parts, body) = http::Response::<reqwest::Body>::from(response).into_parts();
        let body = read_body(body, RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| cannot_reach(&head.uri, &*error))?;

        let header = parts.headers.remove(RETRY_AFTER);
        let retry_after =
            header.and_then(|it| parse_retry_after(it.to_str().ok()?, OffsetDateTime::now_utc()));
        if parts.status == StatusCode::TOO_MANY_REQUESTS || parts.status.is_server_error() {
            let reason = match serde_json::from_slice::<Problem>(&body) {
                Ok(problem) => describe(&problem),
                Err(_) => format!("the CA responds with status {}", parts.status),
            };
            return Err(AcmeError::Deferred { reason, retry_after });
        }
        // Treat a 404 without a JSON body as final, or an order that the CA forgot would be retried forever.
        if parts.status == StatusCode::NOT_FOUND && head.method == Method::POST && !body.starts_with(b"{") {
            return Err(AcmeError::Refused(format!("the CA does not know {}", head.uri)));
        }
        // Pass on the clamped `Retry-After`, since the library would panic on a huge value.
        if let Some(delay) = retry_after {
            parts.headers.insert(RETRY_AFTER, delay.as_secs().into());
        }
        if head.method == Method::GET
            && let Ok(directory) = serde_json::from_slice::<serde_json::Value>(&body)
            && let Some(url) = directory["newNonce"].as_str()
        {
            check_url(url)?;
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for CaTransport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.clone().send(request);
        Box::pin(async move { response.await.map_err(|error| Error::Other(Box::new(error))) })
    }
}

pub(crate) async fn read_body(
    body: reqwest::Body,
    bytes_max: usize,
) -> Result<Bytes, Box<dyn std::error::Error + Send + Sync>> {
    Ok(Limited::new(body, bytes_max).collect().await?.to_bytes())
}

/// Validates a directory or `newNonce` URL, since the library panics if one does not parse.
pub(crate) fn check_url(url: &str) -> Result<(), AcmeError> {
    let invalid = |error| AcmeError::Refused(format!("the CA's URL {url:?} is invalid: {error}"));
    url.parse::<Uri>().map(drop).map_err(invalid)
}

fn cannot_reach(url: &Uri, error: &(dyn std::error::Error + 'static)) -> AcmeError {
    let cause = holdfast_tls::failure_reason(error);
    AcmeError::Unreachable(format!("cannot reach the CA at {}: {cause}", url.host().unwrap_or_default()))
}

fn parse_retry_after(value: &str, now: OffsetDateTime) -> Option<Duration> {
    let delay = match value.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => Duration::try_from(OffsetDateTime::parse(value, &Rfc2822).ok()? - now).unwrap_or_default(),
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_is_bounded() {
        let now = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(60);
        let parse = |value| parse_retry_after(value, now);
        assert_eq!(parse("120"), Some(Duration::from_secs(120)));
        assert_eq!(parse("Thu, 01 Jan 1970 00:03:00 GMT"), Some(Duration::from_secs(120)));
        assert_eq!(parse("Thu, 01 Jan 1970 00:00:00 GMT"), Some(Duration::ZERO));
        assert_eq!(parse("18446744073709551615"), Some(RETRY_AFTER_MAX));
        assert_eq!(parse("soon"), None);
    }
}
