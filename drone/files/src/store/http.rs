//! The S3 client: its settings, its HTTP transport with timeouts, and the classification of its errors.

use crate::store::connection::{MeteredBody, MeteredClient, SendError};
use crate::store::error::{FilesError, Result};
use crate::store::hedge::Hedges;
use crate::store::link::{Link, STALL_TIMEOUT, Turn};
use crate::store::traffic::{Payload, Stall};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use holdfast_tls::{ClientTls, root_cause};
use http::header::{ETAG, LAST_MODIFIED, RANGE};
use http_body_util::{BodyExt, Limited};
use hyper::body::Frame;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey, ClientOptions, RetryConfig, RetryError};
use percent_encoding::percent_decode_str;
use reqwest::{Method, StatusCode, Url};
use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

/// The variable that names a store's CA file. A store's own setting overrides the process's.
pub const CA_VARIABLE: &str = "SSL_CERT_FILE";
/// The size limit of an error response's body, or of a page of a listing.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;
const MESSAGE_CHARS_MAX: usize = 300;
/// The codes that S3's documentation and AWS's SDKs treat as transient. Several have the status 400 or 409.
const TRANSIENT_CODES: [&str; 15] = [
    "BandwidthLimitExceeded",
    "ConditionalRequestConflict",
    "IDPCommunicationError",
    "InternalError",
    "KMS.ThrottlingException",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// Builds two clients from `AWS_*` variables. The second client sends a checksum with each PUT.
pub(crate) fn s3_clients(
    bucket: &str,
    variables: impl IntoIterator<Item = (String, String)>,
    link: Arc<Link>,
) -> Result<(AmazonS3, AmazonS3)> {
    let invalid = |error: &dyn Error| FilesError::Invalid(format!("cannot set up the S3 client: {error}"));
    let mut builder = AmazonS3Builder::new();
    let mut ca = None;
    for (name, value) in variables {
        if name == CA_VARIABLE {
            ca = ClientTls::new(Some(Path::new(&value)), None).ok();
        } else if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = builder.with_config(key, value);
        }
    }
    let setting = |key| builder.get_config_value(&key);
    if let Some(endpoint) = setting(AmazonS3ConfigKey::S3Endpoint).or(setting(AmazonS3ConfigKey::Endpoint)) {
        let allows_http = is_true(setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)));
        check_endpoint(&endpoint, allows_http).map_err(|why| FilesError::Invalid(why.to_owned()))?;
    }
    let tls = ca.map_or_else(|| ClientTls::new(None, None), Ok).map_err(|error| invalid(&error))?;
    let connector = Connector { tls, link };
    // Retries are left to `crate::store::retry`, which serves all kinds of stores.
    let no_retries = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let builder = builder.with_bucket_name(bucket).with_disable_bulk_delete(true).with_retry(no_retries);
    let builder = builder.with_http_connector(connector);
    let plain = builder.clone().build().map_err(|error| invalid(&error))?;
    let checksummed =
        builder.with_credentials(plain.credentials().clone()).with_checksum_algorithm(Checksum::SHA256);
    Ok((plain, checksummed.build().map_err(|error| invalid(&error))?))
}

fn check_endpoint(endpoint: &str, allows_http: bool) -> Result<(), &'static str> {
    let url = Url::parse(endpoint).ok().filter(|url| !url.authority().contains('@'));
    match url.as_ref().map(Url::scheme) {
        Some("https") => Ok(()),
        Some("http") if allows_http => Ok(()),
        Some("http") => Err("AWS_ENDPOINT is not encrypted: use https://, or set AWS_ALLOW_HTTP=true"),
        _ => Err("AWS_ENDPOINT must be a URL without credentials, such as https://s3.example.com"),
    }
}

/// Parses a boolean setting, with the spellings that `object_store` accepts.
fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str()))
}

#[derive(Debug)]
struct Connector {
    tls: ClientTls,
    link: Arc<Link>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Transport {
            client: MeteredClient::new(self.tls.clone(), self.link.clone()),
            link: self.link.clone(),
            allows_http: is_true(options.get_config_value(&ClientConfigKey::AllowHttp)),
            hedges: Hedges::default(),
        }))
    }
}

/// The HTTP transport. Callers first wait for a [`Turn`] on the network link and pass it in the request's
/// extensions, since waiting here would let the request's signature expire.
#[derive(Debug)]
struct Transport {
    client: MeteredClient,
    link: Arc<Link>,
    allows_http: bool,
    hedges: Hedges,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let is_good = |sent: &Result<http::Response<MeteredBody>, HttpError>| {
            sent.as_ref().is_ok_and(|it| {
                !it.status().is_server_error() && it.status() != StatusCode::TOO_MANY_REQUESTS
            })
        };
        let bytes = request.body().content_length() as u64;
        let turn = match request.extensions().get::<Arc<Turn>>() {
            Some(turn) => turn.clone(),
            None => Arc::new(self.link.turn(Payload::Small).await),
        };
        let attempt = || self.send(request.clone(), &turn);
        let (mut head, body) =
            self.hedges.send(bytes, || turn.quiet_since(), attempt, is_good).await?.into_parts();
        let frames = stream::try_unfold((body, host_of(request.uri())), |(mut body, host)| async move {
            let chunk = body.chunk().await.map_err(|error| body_error(&host, &error))?;
            Ok::<_, HttpError>(chunk.map(|chunk| (Frame::data(chunk), (body, host))))
        });
        let body = HttpResponseBody::new(http_body_util::StreamBody::new(frames));
        if !is_listing && has_object(&request, &head) {
            return Ok(HttpResponse::from_parts(head, body));
        }
        let document = Limited::new(body, DOCUMENT_BYTES_MAX).collect().await;
        let document =
            document.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?.to_bytes();
        let text = String::from_utf8_lossy(&document);
        if head.status.is_success() && is_error_document(&text) {
            // S3 can fail after sending a success status. Report a 500, as AWS's SDKs do.
            head.status = StatusCode::INTERNAL_SERVER_ERROR;
        }
        if !head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, redacted(&text, request.headers()).into()));
        }
        if is_listing {
            check_page(&text, request.uri()).map_err(|why| failed(HttpErrorKind::Decode, why))?;
        }
        Ok(HttpResponse::from_parts(head, document.into()))
    }
}

/// Returns true if the response's body is object data, rather than an XML document from the store.
fn has_object(request: &HttpRequest, response: &http::response::Parts) -> bool {
    let is_whole = response.status == StatusCode::OK
        && !request.headers().contains_key(RANGE)
        && [ETAG, LAST_MODIFIED].iter().any(|name| response.headers.contains_key(name));
    request.method() == Method::GET && (is_whole || response.status == StatusCode::PARTIAL_CONTENT)
}

fn is_error_document(document: &str) -> bool {
    let root = document.split('<').skip(1).find(|tag| !tag.starts_with('?'));
    root.is_some_and(|tag| tag.split([' ', '>']).next() == Some("Error"))
}

/// Validates a page of a listing. `object_store` would accept any XML or HTML as an empty page, stop at a
/// truncated page without a continuation token, and follow a repeated token forever.
fn check_page(page: &str, request: &http::Uri) -> Result<(), &'static str> {
    if !page.contains("ListBucketResult") {
        return Err("the response is not an S3 listing; check AWS_ENDPOINT");
    }
    let value = |name| element(page, name).map(str::trim).filter(|value| !value.is_empty());
    let is_cut = match value("IsTruncated") {
        Some(flag) => !flag.eq_ignore_ascii_case("false"),
        None => value("NextMarker").is_some(),
    };
    let mut parameters = request.query().unwrap_or_default().split('&');
    let sent_token = parameters.find_map(|parameter| parameter.strip_prefix("continuation-token="));
    let is_stuck = match value("NextContinuationToken") {
        Some(next) => sent_token.is_some_and(|sent| percent_decode_str(sent).eq(next.bytes())),
        None => is_cut,
    };
    if is_stuck {
        return Err(
            "the store cuts a listing and gives no token for the rest; use a server with ListObjectsV2",
        );
    }
    Ok(())
}

/// Masks the request's credentials in the message of an error response.
fn redacted(document: &str, request: &http::HeaderMap) -> Bytes {
    let header = |name: &str| request.get(name)?.to_str().ok();
    let signed = |field: &str| header("authorization")?.split_once(field)?.1.split(['/', ',']).next();
    let secrets = [header("x-amz-security-token"), signed("Signature="), signed("Credential=")];
    let message = element(document, "Message").unwrap_or_default();
    let secrets = secrets.into_iter().flatten().filter(|secret| !secret.is_empty());
    let shown = secrets.fold(message.to_owned(), |text, secret| text.replace(secret, "***"));
    document.replacen(&format!("<Message>{message}"), &format!("<Message>{shown}"), 1).into()
}

impl Transport {
    async fn send(
        &self,
        request: HttpRequest,
        turn: &Arc<Turn>,
    ) -> Result<http::Response<MeteredBody>, HttpError> {
        let host = host_of(request.uri());
        let scheme = request.uri().scheme_str();
        let is_allowed = scheme == Some("https") || (scheme == Some("http") && self.allows_http);
        if !is_allowed {
            let message = format!("cannot make a request to {host}: URL scheme is not allowed");
            return Err(failed(HttpErrorKind::InvalidRequest, message));
        }
        let (mut head, body) = request.into_parts();
        // Drop the `Turn` in the extensions, since hyper may keep the request after it has ended.
        head.extensions.clear();
        let body: reqwest::Body = match body.as_bytes() {
            Some(bytes) => bytes.clone().into(),
            None => reqwest::Body::wrap(body),
        };
        let sent = self.client.send(http::Request::from_parts(head, body), turn, STALL_TIMEOUT).await;
        sent.map_err(|error| transport_error(&host, &error))
    }
}

fn failed(kind: HttpErrorKind, message: impl Into<String>) -> HttpError {
    HttpError::new_boxed(kind, message.into().into())
}

/// Returns the host, for errors. The full URL of a request for credentials may contain a token.
fn host_of(uri: &http::Uri) -> String {
    uri.authority().and_then(|it| it.as_str().rsplit('@').next()).unwrap_or("the store").to_owned()
}

/// Classifies an error in reading a response's body. A stalled body is retried, since the store has
/// responded. A request that gets no response at all is not, since hedging has already sent it twice.
fn body_error(host: &str, error: &SendError) -> HttpError {
    match error {
        SendError::Stalled(stall @ Stall::Silent(_)) => {
            failed(HttpErrorKind::Interrupted, format!("a download from {host} has stalled: {stall}"))
        }
        _ => transport_error(host, error),
    }
}

fn transport_error(host: &str, error: &SendError) -> HttpError {
    const LOST: &str = "lost the connection to";
    let (kind, what, why) = match error {
        SendError::Connect(error) => {
            let is_timeout = find::<io::Error>(error).is_some_and(|it| it.kind() == ErrorKind::TimedOut);
            let kind = if is_timeout { HttpErrorKind::Timeout } else { HttpErrorKind::Connect };
            (kind, "cannot connect to", root_cause(error).to_string())
        }
        SendError::Lost(error) => (HttpErrorKind::Interrupted, LOST, root_cause(&**error).to_string()),
        SendError::Stalled(stall @ Stall::Undelivered) => {
            (HttpErrorKind::Interrupted, LOST, stall.to_string())
        }
        SendError::Stalled(stall) => return failed(HttpErrorKind::Timeout, stall.to_string()),
    };
    // Without credentials, `object_store` asks the cloud's metadata service, which has a link-local address.
    let advice =
        if host.starts_with("169.254.") { "; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY" } else { "" };
    failed(kind, format!("{what} {host}: {why}{advice}"))
}

fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    error.downcast_ref().or_else(|| find(error.source()?))
}

fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Returns the server's message on one line. The rest of the body may echo the request's credentials.
fn server_message(body: &str) -> Option<String> {
    const ENTITIES: [(&str, &str); 7] = [
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let start = element(body, "Message")?.trim().chars().take(MESSAGE_CHARS_MAX);
    let line: String = start.map(|c| if c.is_control() { ' ' } else { c }).collect();
    (!line.is_empty())
        .then(|| ENTITIES.iter().fold(line, |line, (entity, plain)| line.replace(entity, plain)))
}

/// Returns true if a PUT was refused for lack of a checksum, as by a bucket with Object Lock.
pub(crate) fn requires_checksum(error: &object_store::Error) -> bool {
    find::<RetryError>(error).is_some_and(|response| {
        let body = response.body().unwrap_or_default().to_ascii_lowercase();
        response.status() == Some(StatusCode::BAD_REQUEST)
            && ["content-md5", "contentmd5", "x-amz-checksum"].iter().any(|name| body.contains(name))
    })
}

/// Returns the S3 error code, such as `NoSuchKey`.
fn code(response: &RetryError) -> Option<&str> {
    let code = element(response.body()?, "Code")?;
    Some(code).filter(|code| {
        code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
    })
}

/// Returns true for `NoSuchKey`. A bare 404 may be about the bucket, or come from a proxy.
pub(crate) fn is_missing_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && find::<RetryError>(error).is_none_or(|response| code(response) == Some("NoSuchKey"))
}

/// Returns true if the error may be a rejected byte range, for which `object_store` has no variant.
pub(crate) fn may_be_about_range(error: &object_store::Error) -> bool {
    find::<RetryError>(error)
        .is_none_or(|response| response.status() == Some(StatusCode::RANGE_NOT_SATISFIABLE))
}

pub(crate) fn is_transient(error: &(dyn Error + 'static)) -> bool {
    let response = find::<RetryError>(error);
    if response.and_then(code).is_some_and(|code| TRANSIENT_CODES.contains(&code)) {
        return true;
    }
    match response.and_then(RetryError::status) {
        Some(status) => matches!(status.as_u16(), 408 | 429 | 500 | 502..=599),
        None => find::<HttpError>(error)
            .is_some_and(|error| matches!(error.kind(), HttpErrorKind::Connect | HttpErrorKind::Interrupted)),
    }
}

/// Describes a failed request for an operator, with advice where possible.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> String {
    const NO_CODE: &str = "without an S3 code";
    let Some((response, status)) = find::<RetryError>(error).and_then(|it| Some((it, it.status()?.as_u16())))
    else {
        let error = root_cause(error);
        return match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => format!("the store is full: {error}"),
            Some(ErrorKind::PermissionDenied) => format!("access denied: {error}"),
            _ => error.to_string(),
        };
    };
    let code = code(response).unwrap_or(NO_CODE);
    // Garage and Ceph report an exhausted quota with status 403.
    let body = response.body().unwrap_or("");
    let is_full = status == 507 || code.contains("Quota") || body.contains(" quota is reached");
    let (what, advice) = match (status, code) {
        _ if is_full => ("the store is full", ""),
        (_, "NoSuchBucket") => ("no such bucket", "; create it first"),
        (_, "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired") => {
            ("the credentials have expired or are invalid", "; renew AWS_SESSION_TOKEN and its keys")
        }
        (_, "RequestTimeTooSkewed") => ("request refused", "; correct this machine's clock"),
        _ if code.starts_with("KMS.") => ("the bucket's encryption key cannot be used", ""),
        (429, _) | (_, "SlowDown") => ("the store limits the rate of requests", ""),
        (401 | 403, _) => ("access denied", "; check the credentials, their permissions and the clock"),
        (300..=399, _) | (400..=499, NO_CODE | "AuthorizationHeaderMalformed" | "InvalidRegionName") => {
            ("request refused", "; check AWS_ENDPOINT and AWS_REGION")
        }
        (400..=499, _) => ("request refused", ""),
        _ => ("the store has failed", ""),
    };
    let said =
        server_message(body).map(|message| format!("; the server says \"{message}\"")).unwrap_or_default();
    format!("{what} ({status} {code}){advice}{said}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_transient_only_within_a_body() {
        let silence = SendError::Stalled(Stall::Silent(STALL_TIMEOUT));
        assert!(is_transient(&body_error("store", &silence)));
        assert!(!is_transient(&transport_error("store", &silence)));
        assert!(!is_transient(&body_error("store", &SendError::Stalled(Stall::Trickle))));
    }
}
