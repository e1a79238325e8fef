//! Error responses of the HTTP API.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The error `code` for a key whose files are unavailable. The Rust client reports it as
/// [`ApiErrorKind::NoDroneAvailable`], because a new variant of that public enum would break callers.
pub const FILES_UNAVAILABLE: &str = "FilesUnavailable";

/// The machine-readable reason why a request was rejected: `code` in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum ApiErrorKind {
    /// 409: the key is held with another tag, or its backend is ending and did not release it in time.
    KeyHeld,
    /// 409: the key is free and the request has no `spawn_config`.
    KeyUnheldNoSpawnConfig,
    /// 400: no cluster in the request and no default cluster.
    NoClusterProvided,
    /// 503: no drone of that cluster and pool can take a backend now. Try again.
    NoDroneAvailable,
    /// 404: no such backend, key, drone or path.
    NotFound,
    /// 410: the key events after the requested index are no longer kept, or the index is from another
    /// cluster. List the keys, and watch from the index of that listing.
    Gone,
    /// 400: the request is invalid. The message names the field.
    InvalidRequest,
    /// 409: the supplied backend id was used before.
    BackendIdUsed,
    /// 503 with `Retry-After`: no leader now; nothing was done. Try again.
    NoLeader,
    /// 504: the request may or may not have taken effect. A `connect` with a key, or any request with an
    /// `Idempotency-Key`, may simply be sent again.
    OutcomeUnknown,
    /// 503 with `Retry-After`: the key's last backends failed to start, so the next start is delayed. The
    /// message says how they ended.
    BackendFailing,
    /// 409: the key has not expired, so it can't be revoked.
    KeyNotExpired,
    /// 409: the given fencing token does not hold the key. Any work that relies on the key must stop.
    NotHolder,
    /// 409: the key may not be renewed. It is held until its deadline.
    RenewalPrevented,
    /// 503: a documented limit is reached; nothing was done.
    Overloaded,
    /// 409: the id or the process already belongs to a current or removed member.
    MemberIdUsed,
    /// 409: the controller that was asked to form a cluster already belongs to one.
    AlreadyInitialised,
    /// 409 with `Retry-After`: another membership change is in progress, or a command's backend is still
    /// starting; nothing was done.
    ChangeInProgress,
    /// 409: the membership change would leave the cluster unable to continue, or a member that it needs is
    /// unreachable or has another identity; nothing was done.
    ChangeUnsafe,
    /// 401: the request has no valid credentials.
    Unauthorized,
    /// 403: the caller lacks permission for this request.
    Forbidden,
    /// 500: an internal error of this controller.
    #[serde(other)]
    Other,
}

impl ApiErrorKind {
    /// The HTTP status that goes with this kind.
    pub fn http_status(self) -> u16 {
        match self {
            Self::KeyHeld | Self::KeyUnheldNoSpawnConfig | Self::BackendIdUsed | Self::KeyNotExpired => 409,
            Self::NotHolder | Self::RenewalPrevented => 409,
            Self::MemberIdUsed | Self::AlreadyInitialised | Self::ChangeInProgress | Self::ChangeUnsafe => {
                409
            }
            Self::NoClusterProvided | Self::InvalidRequest => 400,
            Self::NoDroneAvailable | Self::NoLeader | Self::Overloaded | Self::BackendFailing => 503,
            Self::NotFound => 404,
            Self::Gone => 410,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::OutcomeUnknown => 504,
            Self::Other => 500,
        }
    }

    /// Maps this kind to the closed set of kinds that clients written for Plane's API recognise.
    fn for_plane(self) -> Self {
        match self {
            Self::KeyHeld
            | Self::KeyUnheldNoSpawnConfig
            | Self::NoClusterProvided
            | Self::NoDroneAvailable
            | Self::NotFound => self,
            _ => Self::Other,
        }
    }
}

/// The body of an error response: `{id, kind, code, message}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "ErrorJson", into = "ErrorJson")]
#[error("{message}")]
pub struct ApiError {
    /// A random id that also appears in the controller's log.
    pub id: String,
    /// The machine-readable reason. In JSON it is `code`, while `kind` has Plane's closest equivalent.
    pub kind: ApiErrorKind,
    /// The human-readable reason.
    pub message: String,
}

/// Why a request was rejected.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ApiError)]
pub struct ErrorJson {
    /// A random id that also appears in the controller's log.
    id: String,
    /// The closest reason that Plane's clients recognise; absent in a 401 response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = ApiErrorKind)]
    kind: Option<ApiErrorKind>,
    /// Holdfast only: the exact, machine-readable reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = ApiErrorKind, required = true)]
    code: Option<ApiErrorKind>,
    /// The human-readable reason.
    message: String,
}

impl From<ApiError> for ErrorJson {
    fn from(ApiError { id, kind, message }: ApiError) -> Self {
        Self { id, kind: Some(kind.for_plane()), code: Some(kind), message }
    }
}

impl From<ErrorJson> for ApiError {
    fn from(ErrorJson { id, kind, code, message }: ErrorJson) -> Self {
        // An unknown `code` is parsed as `Other`, so fall back to `kind`, which may be more specific.
        let code = code.filter(|code| *code != ApiErrorKind::Other);
        Self { id, kind: code.or(kind).unwrap_or(ApiErrorKind::Other), message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plane_gets_a_kind_that_it_knows_and_we_read_the_code() {
        let json =
            |kind| serde_json::to_string(&ApiError { id: "e".into(), kind, message: "m".into() }).unwrap();
        assert_eq!(
            json(ApiErrorKind::KeyHeld),
            r#"{"id":"e","kind":"KeyHeld","code":"KeyHeld","message":"m"}"#
        );
        assert_eq!(
            json(ApiErrorKind::NoLeader),
            r#"{"id":"e","kind":"Other","code":"NoLeader","message":"m"}"#
        );
        for (json, kind) in [
            (r#"{"id":"e","kind":"Other","code":"NoLeader","message":"m"}"#, ApiErrorKind::NoLeader),
            (r#"{"id":"e","code":"Unauthorized","message":"m"}"#, ApiErrorKind::Unauthorized),
            (r#"{"id":"e","kind":"KeyHeld","message":"m"}"#, ApiErrorKind::KeyHeld),
            (r#"{"id":"e","kind":"FailedToAcquireKey","message":"m"}"#, ApiErrorKind::Other),
            (r#"{"id":"e","kind":"Other","code":"Unheard","message":"m"}"#, ApiErrorKind::Other),
        ] {
            assert_eq!(serde_json::from_str::<ApiError>(json).unwrap().kind, kind, "{json}");
        }
    }
}
