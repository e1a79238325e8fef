//! Reads a request: path, query, headers and body. Each refusal names the part that is wrong.

use super::caller::Caller;
use super::endpoints::query_pairs;
use super::json::parse_object;
use crate::app::Consistency;
use crate::error::Failure;
use crate::limits::client_limits::{Client, ClientLimit};
use crate::limits::open_requests::Slots;
use axum::body::{Body, HttpBody};
use axum::extract::rejection::PathRejection;
use axum::extract::{ConnectInfo, FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use holdfast_api::FieldError;
use holdfast_api::limits::{BODY_BYTES_MAX, IDEMPOTENCY_KEY_BYTES_MAX, LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX};
use holdfast_api::names::check_name;
use holdfast_state::entry::Idempotency;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

/// How much of an oversized body is read and discarded, so that the client can still read the response.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Beyond this size, a body gets a full-size buffer at once. Further doubling would waste memory.
const GROWING_BYTES_MAX: usize = 64 * 1024;
/// Maximum large bodies being received at once. Each holds a buffer of [`BODY_BYTES_MAX`].
const LARGE_BODIES_MAX: usize = 256;
/// Process-wide limit on large bodies being received, which bounds their memory.
static LARGE_BODIES: LazyLock<Slots> =
    LazyLock::new(|| Slots::new(LARGE_BODIES_MAX, "large bodies that are arriving"));
/// One access token gets half of the large-body slots, so that its stalled uploads cannot block others.
static LARGE_BODIES_OF_A_TOKEN: LazyLock<ClientLimit> =
    LazyLock::new(|| ClientLimit::new(LARGE_BODIES_MAX / 2, ("large bodies arriving", "fixed")));
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Passes the request's body from the handler to the audit log.
#[derive(Clone, Default)]
pub struct ReadBody(pub Arc<OnceLock<Bytes>>);
/// Maximum length of any query parameter. Specific parameters have tighter limits.
const PARAMETER_BYTES_MAX: usize = 4096;

pub struct PathArgs<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for PathArgs<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let Path(args) = Path::<T>::from_request_parts(parts, state)
            .await
            .map_err(|e: PathRejection| Failure::bad_request(format!("path: {}", e.body_text())))?;
        Ok(Self(args))
    }
}

/// Identifies the client for per-client limits: by access token, or else by the connection's IP address.
pub struct Clients(pub Option<Client>);

impl<S: Send + Sync> FromRequestParts<S> for Clients {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        let connection = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let by_address = connection.map(|ConnectInfo(from)| Client::at(from.ip()));
        Ok(Self(token_holder(parts).or(by_address)))
    }
}

fn token_holder(parts: &Parts) -> Option<Client> {
    let token = parts.extensions.get::<Caller>()?.token()?;
    Some(Client::AccessToken(token.name.clone()))
}

/// Validates a backend id from a path. An invalid id is reported as an unknown backend.
pub fn backend_in_path(id: &str) -> Result<&str, Failure> {
    check_name("backend", id).map(|()| id).map_err(|_| Failure::unknown_backend(id))
}

#[derive(Debug, Default)]
pub struct QueryArgs(BTreeMap<String, String>);

impl<S: Send + Sync> FromRequestParts<S> for QueryArgs {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        Ok(Self(query_pairs(&parts.uri)?.into_iter().collect()))
    }
}

impl QueryArgs {
    pub fn text(&self, name: &'static str) -> Result<Option<&str>, Failure> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        holdfast_api::names::check_text(name, value, PARAMETER_BYTES_MAX)?;
        Ok(Some(value))
    }

    /// Returns true if parameter `name` equals `value`, without the validation of [`Self::text`].
    pub fn has(&self, name: &str, value: &str) -> bool {
        self.0.get(name).is_some_and(|given| given == value)
    }

    /// Parses a boolean parameter. An empty value counts as true, and a missing one as false.
    pub fn flag(&self, name: &'static str) -> Result<bool, Failure> {
        match self.text(name)? {
            None | Some("false") => Ok(false),
            Some("true" | "") => Ok(true),
            Some(_) => Err(Failure::invalid(name, "must be true or false")),
        }
    }

    pub fn limit(&self) -> Result<usize, Failure> {
        let Some(text) = self.text("limit")? else { return Ok(LIST_LIMIT_DEFAULT) };
        match text.parse::<usize>() {
            Ok(limit) if (1..=LIST_LIMIT_MAX).contains(&limit) => Ok(limit),
            _ => Err(Failure::invalid("limit", format!("must be a number from 1 to {LIST_LIMIT_MAX}"))),
        }
    }

    pub fn cursor(&self) -> Result<Option<String>, Failure> {
        let Some(text) = self.text("cursor")? else { return Ok(None) };
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| bad_cursor())?;
        String::from_utf8(bytes).map(Some).map_err(|_| bad_cursor())
    }

    pub fn consistency(&self) -> Result<Consistency, Failure> {
        match self.text("consistency")? {
            None | Some("linearizable") => Ok(Consistency::Linearizable),
            Some("local") => Ok(Consistency::Local),
            Some(_) => Err(Failure::invalid("consistency", "must be linearizable or local")),
        }
    }
}

pub fn bad_cursor() -> Failure {
    Failure::invalid("cursor", "is not the next_cursor of a listing; omit it to start at the first page")
}

pub fn encode_cursor(position: &str) -> String {
    URL_SAFE_NO_PAD.encode(position)
}

/// The body of a POST or DELETE, with its idempotency key.
pub struct Write {
    pub body: Bytes,
    pub idempotency: Option<Idempotency>,
}

impl<S: Send + Sync> FromRequest<S> for Write {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Self, Failure> {
        let (parts, body) = request.into_parts();
        let key = id_header(&parts.headers, "Idempotency-Key")?;
        // With `Expect`, the client sends its body only after a `100 Continue`.
        let waits = parts.headers.contains_key(header::EXPECT);
        let body = tokio::time::timeout(BODY_TIMEOUT, read_body(body, waits, || token_holder(&parts)))
            .await
            .map_err(|_| Failure::bad_request("the body did not arrive within 30 s"))??;
        if let Some(ReadBody(read)) = parts.extensions.get() {
            let _ = read.set(body.clone());
        }
        // Detect an administrative request by its `ReadBody` extension, which only audited requests have.
        let is_administrative = parts.extensions.get::<ReadBody>().is_some();
        super::authentication::check_again(&parts, is_administrative).await?;
        let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
        Ok(Self::new(&parts.method, target, parts.extensions.get(), key, body))
    }
}

impl Write {
    /// Wraps `body`. `target` is the request's path and query, and `key` is its `Idempotency-Key`.
    pub fn new(
        method: &Method,
        target: &str,
        caller: Option<&Caller>,
        key: Option<String>,
        body: Bytes,
    ) -> Self {
        // Include the caller's namespace in the digest, so that no other tenant can replay the response.
        let namespace = caller.and_then(Caller::namespace);
        let digest = || request_digest(method.as_str(), target, namespace, &body);
        Self { idempotency: key.map(|key| Idempotency { key, body_digest: digest() }), body }
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        parse_object(&self.body)
    }

    /// Like [`Self::json`], but returns the default for an empty or `null` body.
    pub fn optional_json<T: DeserializeOwned + Default>(&self) -> Result<T, Failure> {
        if matches!(self.body.trim_ascii(), b"" | b"null") { Ok(T::default()) } else { self.json() }
    }

    pub fn no_body(&self) -> Result<(), Failure> {
        #[derive(Default, serde::Deserialize)]
        #[serde(expecting = "no body")]
        struct NoFields {}

        self.optional_json().map(|NoFields {}| ())
    }
}

async fn read_body(
    body: Body,
    client_waits: bool,
    sender: impl Fn() -> Option<Client> + Sync,
) -> Result<Bytes, Failure> {
    let too_large =
        || Failure::too_large(format!("the body is larger than the limit of {BODY_BYTES_MAX} bytes"));
    if client_waits && body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }
    let mut stream = body.into_data_stream();
    let mut kept = BytesMut::new();
    let mut seen_bytes = 0usize;
    let take_slot = || Ok((LARGE_BODIES_OF_A_TOKEN.begin(sender())?, LARGE_BODIES.take()?));
    let mut slot = None;
    while let Some(chunk) = stream.next().await {
        let chunk =
            chunk.map_err(|error| Failure::bad_request(format!("the body could not be read: {error}")))?;
        seen_bytes = seen_bytes.saturating_add(chunk.len());
        if seen_bytes > DRAIN_BYTES_MAX {
            break;
        }
        if seen_bytes <= GROWING_BYTES_MAX {
            kept.extend_from_slice(&chunk);
        } else if seen_bytes <= BODY_BYTES_MAX && slot.get_or_insert_with(take_slot).is_ok() {
            kept.reserve(BODY_BYTES_MAX - kept.len());
            kept.extend_from_slice(&chunk);
        } else {
            kept = BytesMut::new();
            slot.take_if(|slot| slot.is_ok());
        }
    }
    match slot {
        _ if seen_bytes > BODY_BYTES_MAX => Err(too_large()),
        Some(Err(overloaded)) => Err(overloaded),
        _ => Ok(kept.freeze()),
    }
}

/// Reads and validates a header that identifies a request across retries, such as `Idempotency-Key`.
pub fn id_header(headers: &HeaderMap, name: &'static str) -> Result<Option<String>, FieldError> {
    headers.get(name).map(|value| checked_id(name, value.as_bytes()).map(str::to_owned)).transpose()
}

/// Checks the value of an [`id_header`], or of the field that replaces it in a batch.
pub fn checked_id<'a>(name: &'static str, bytes: &'a [u8]) -> Result<&'a str, FieldError> {
    let valid =
        (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic);
    match str::from_utf8(bytes) {
        Ok(id) if valid => Ok(id),
        _ => Err(FieldError::new(
            name,
            format!("must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"),
        )),
    }
}

/// Hashes a request, to detect a reused `Idempotency-Key`. NUL is a safe separator: no method or path has it.
fn request_digest(method: &str, target: &str, namespace: Option<&str>, body: &[u8]) -> [u8; 16] {
    let mut hash = Sha256::new();
    hash.update(method);
    hash.update([0]);
    hash.update(target);
    hash.update([0]);
    if let Some(namespace) = namespace {
        hash.update(namespace);
        hash.update([0]);
    }
    hash.update(body);
    let full: [u8; 32] = hash.finalize().into();
    let mut digest = [0; 16];
    digest.copy_from_slice(&full[..16]);
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(pairs: &[(&str, &str)]) -> QueryArgs {
        QueryArgs(pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect())
    }

    #[test]
    fn bad_listing_parameters_name_themselves() {
        for (name, value) in [
            ("limit", "0"),
            ("limit", "1001"),
            ("limit", "x"),
            ("cursor", "?"),
            ("cursor", "_w"),
            ("consistency", "eventual"),
        ] {
            let given = args(&[(name, value)]);
            let failure = match name {
                "limit" => given.limit().map(|_| ()),
                "cursor" => given.cursor().map(|_| ()),
                _ => given.consistency().map(|_| ()),
            }
            .unwrap_err();
            assert!(failure.message.starts_with(name), "{}", failure.message);
        }
        assert_eq!(args(&[]).limit(), Ok(LIST_LIMIT_DEFAULT));
        assert_eq!(args(&[("consistency", "local")]).consistency(), Ok(Consistency::Local));
        let cursor = encode_cursor("ä\0b");
        assert_eq!(args(&[("cursor", &cursor)]).cursor(), Ok(Some("ä\0b".to_owned())));
    }

    #[test]
    fn idempotency_keys_are_visible_ascii_within_the_bound() {
        let key = |text: &[u8]| {
            let value = axum::http::HeaderValue::from_bytes(text).unwrap();
            id_header(
                &HeaderMap::from_iter([(axum::http::HeaderName::from_static("idempotency-key"), value)]),
                "Idempotency-Key",
            )
        };
        assert_eq!(key(b"a-1"), Ok(Some("a-1".to_owned())));
        for bad in [&b""[..], b"a b", "ä".as_bytes(), &[b'a'; 129]] {
            assert_eq!(key(bad).map_err(|e| e.field), Err("Idempotency-Key"));
        }
        assert_eq!(id_header(&HeaderMap::new(), "Idempotency-Key"), Ok(None));
    }

    #[test]
    fn a_request_differs_by_method_path_query_namespace_or_body() {
        let base = request_digest("POST", "/a", None, b"{}");
        assert_eq!(base, request_digest("POST", "/a", None, b"{}"));
        for other in [
            request_digest("DELETE", "/a", None, b"{}"),
            request_digest("POST", "/a?b", None, b"{}"),
            request_digest("POST", "/a", None, b"{ }"),
            request_digest("POST", "/a", Some(""), b"{}"),
        ] {
            assert_ne!(base, other);
        }
    }
}
