//! POST `/ctrl/batch`: concurrent calls of one client share a request.
//!
//! Call and result bodies stay raw JSON, so that the code of the individual routes can be reused.

use crate::http::{ConnectRequest, ConnectResponse};
use crate::lock::{AcquireLock, LockLease, ReleaseLock, ReleaseResult};
use crate::schemas::ErrorJson;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;
use utoipa::ToSchema;

/// The route's path.
pub const PATH: &str = "/ctrl/batch";
/// Maximum number of calls in one batch.
pub const CALLS_MAX: usize = 256;
/// The status of a call that was not executed because it would block. The client must send it alone.
pub const SEND_ALONE_STATUS: u16 = 307;

/// POST `/ctrl/batch`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BatchRequest<'a> {
    /// Independent calls, which run concurrently.
    #[serde(borrow)]
    #[schema(min_items = 1, max_items = 256)]
    pub calls: Vec<BatchCall<'a>>,
}

/// One call of a batch. It has exactly one of `acquire`, `release` and `connect`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchCall<'a> {
    /// The body of POST `/ctrl/key/acquire`.
    #[serde(default, borrow, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<AcquireLock>)]
    pub acquire: Option<&'a RawValue>,
    /// The body of POST `/ctrl/key/release`.
    #[serde(default, borrow, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ReleaseLock>)]
    pub release: Option<&'a RawValue>,
    /// The body of POST `/ctrl/connect`.
    #[serde(default, borrow, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ConnectRequest>)]
    pub connect: Option<&'a RawValue>,
    /// The random id that all attempts of one acquisition share, as in the header `x-holdfast-claim`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub claim: Option<Cow<'a, str>>,
    /// Whether the holder releases the lock by itself after its work, as in the header `x-holdfast-managed`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub managed: bool,
    /// Equivalent to the header `Idempotency-Key`. An unbatched retry must repeat the body byte for byte.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub idempotency_key: Option<Cow<'a, str>>,
    /// Equivalent to the header `x-request-id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub request_id: Option<Cow<'a, str>>,
}

/// The response to POST `/ctrl/batch`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BatchResponse<'a> {
    /// One result for each call, in the order of the calls.
    #[serde(borrow)]
    pub results: Vec<CallResult<'a>>,
}

/// The response that a call would have received on its own route.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CallResult<'a> {
    /// The HTTP status. 307 means that the call would block and was not executed: send it unbatched.
    pub status: u16,
    /// The body. Absent with status 307.
    #[serde(default, borrow, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<CallBody>)]
    pub body: Option<&'a RawValue>,
    /// Whether the result is replayed from an earlier request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
    /// Equivalent to the header `Retry-After`, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<u64>,
}

/// The body of a call's result.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, clippy::large_enum_variant, reason = "it only gives the OpenAPI document a schema")]
enum CallBody {
    Acquired(LockLease),
    Released(ReleaseResult),
    Connected(ConnectResponse),
    Refused(ErrorJson),
}
