//! The API's error type, and conversions to it from the errors of lower layers.

use crate::secrets::ids;
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_api::batch::SEND_ALONE_STATUS;
use holdfast_api::error::FILES_UNAVAILABLE;
use holdfast_api::lock::STOPPED_STATUS;
use holdfast_api::{ApiError, ApiErrorKind, FieldError};
use holdfast_copies::ReplicaError;
use holdfast_raft_store::BackupRefused;
use holdfast_raft_store::{InitError, MemberError, ProposeError, ReadError};
use holdfast_state::entry::{CommandError, Outcome, Refusal, UnexpectedOutcome};
use holdfast_tables::StateError;
use serde_json::{Value, json};

const RETRY_AFTER_S: u64 = 1;

/// `Retry-After`, in seconds, when replicas' checksums differ or another cluster has replaced this one.
const OPERATOR_RETRY_AFTER_S: u64 = 10;

/// Longest error message in a response. Library errors can quote input of any length.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Truncates a client-supplied string to 64 characters, for an error message or a log line.
pub fn shortened(text: &str) -> String {
    text.chars().take(64).collect()
}

/// A failed request. The response body is an [`ApiError`] as JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind:?}: {message}")]
pub struct Failure {
    pub kind: ApiErrorKind,
    /// Overrides the default HTTP status of `kind`, for example with 405 or 413.
    pub status: Option<StatusCode>,
    pub message: String,
    pub retry_after_s: Option<u64>,
    /// Set if a key's files are unavailable. The response then has the code [`FILES_UNAVAILABLE`].
    pub files: Option<Outage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The files are unavailable only until a save finishes or a lease expires, so a request can wait.
    Brief,
    Lasting,
}

impl Failure {
    pub fn new(kind: ApiErrorKind, message: impl Into<String>) -> Self {
        Self { kind, status: None, message: message.into(), retry_after_s: None, files: None }
    }

    /// Returns the error for a lasting outage of a key's files, which a request cannot wait out.
    pub fn files_unavailable(cause: impl Into<String>) -> Self {
        Refusal::FilesUnavailable { cause: cause.into(), is_brief: false }.into()
    }

    pub fn invalid(field: &'static str, problem: impl Into<String>) -> Self {
        FieldError::new(field, problem).into()
    }

    /// Returns an `InvalidRequest` error that names no single field.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ApiErrorKind::InvalidRequest, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ApiErrorKind::Forbidden, message)
    }

    /// Returns an `Other` error, for a fault that is not the caller's. Its message is logged.
    pub fn internal(cause: impl ToString) -> Self {
        Self::new(ApiErrorKind::Other, cause.to_string())
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ApiErrorKind::NotFound, message)
    }

    pub fn unknown_backend(id: &str) -> Self {
        Self::not_found(format!("there is no backend {:?}", shortened(id)))
    }

    pub fn invalid_with(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status: Some(status), ..Self::bad_request(message) }
    }

    pub fn too_large(message: impl Into<String>) -> Self {
        Self::invalid_with(StatusCode::PAYLOAD_TOO_LARGE, message)
    }

    /// Returns the error for a caller whose access token became invalid during the request.
    pub fn withdrawn() -> Self {
        let message =
            "the access token was revoked or has expired; the request may already have taken effect";
        Self::new(ApiErrorKind::OutcomeUnknown, message)
    }

    /// Returns the error for a batched call that would block. The client then resends it outside a batch.
    pub fn would_wait() -> Self {
        let status = StatusCode::from_u16(SEND_ALONE_STATUS).ok();
        Self { status, ..Self::new(ApiErrorKind::Other, "no call waits in a batch") }
    }

    pub fn is_would_wait(&self) -> bool {
        self.status.is_some_and(|status| status == SEND_ALONE_STATUS)
    }

    pub fn stopping() -> Self {
        Self::new(ApiErrorKind::NoLeader, "this controller is stopping; nothing was done")
    }

    pub fn status(&self) -> StatusCode {
        self.status.unwrap_or_else(|| {
            StatusCode::from_u16(self.kind.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
        })
    }
}

impl From<FieldError> for Failure {
    fn from(error: FieldError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let kind = match &error {
            ProposeError::NoLeader | ProposeError::Stopped(_) | ProposeError::Unfit(_) => {
                ApiErrorKind::NoLeader
            }
            ProposeError::OutcomeUnknown(_) => ApiErrorKind::OutcomeUnknown,
            ProposeError::Overloaded => ApiErrorKind::Overloaded,
            ProposeError::TooLarge(..) => return Self::too_large(error.to_string()),
        };
        Self::new(kind, error.to_string())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        Self::new(ApiErrorKind::NoLeader, error.to_string())
    }
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Self {
        Self::internal(format!("reading the state failed: {error}"))
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Refused(refusal) => refusal.into(),
            CommandError::State(error) => error.into(),
        }
    }
}

impl From<UnexpectedOutcome> for Failure {
    /// Converts a refusal to its error. Any other outcome is a bug, and becomes an internal error.
    fn from(unexpected: UnexpectedOutcome) -> Self {
        match *unexpected.0 {
            Outcome::Refused(refusal) => refusal.into(),
            _ => Self::new(ApiErrorKind::Other, unexpected.to_string()),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let kind = match &refusal {
            Refusal::NotFormed => ApiErrorKind::NoLeader,
            Refusal::TagMismatch { .. } | Refusal::Held { .. } | Refusal::OtherTemplate | Refusal::Kept => {
                ApiErrorKind::KeyHeld
            }
            Refusal::HostTaken(_) => ApiErrorKind::KeyHeld,
            Refusal::TooMuchForKey(_) | Refusal::NoSuchCode(_) => ApiErrorKind::InvalidRequest,
            Refusal::NotHolder => ApiErrorKind::NotHolder,
            Refusal::RenewalPrevented | Refusal::Suspended => ApiErrorKind::RenewalPrevented,
            Refusal::Stopped => {
                let status = StatusCode::from_u16(STOPPED_STATUS).ok();
                return Self { status, ..Self::new(ApiErrorKind::RenewalPrevented, refusal.to_string()) };
            }
            Refusal::NoSpawnConfig => ApiErrorKind::KeyUnheldNoSpawnConfig,
            Refusal::NoDrone | Refusal::FilesUnavailable { .. } => ApiErrorKind::NoDroneAvailable,
            Refusal::BacksOff { .. } => ApiErrorKind::BackendFailing,
            Refusal::BackendIdUsed(_) => ApiErrorKind::BackendIdUsed,
            Refusal::SubdomainTaken(_) | Refusal::UrlExpired | Refusal::UrlRevoked => ApiErrorKind::Forbidden,
            Refusal::NoSuchKey
            | Refusal::NoSuchTemplate(_)
            | Refusal::NoSuchVersion(_)
            | Refusal::NotKept
            | Refusal::NoSuchBackend(_)
            | Refusal::NoSuchDrone(_)
            | Refusal::NoSuchJoinToken(_)
            | Refusal::NoSuchAccessToken(_) => ApiErrorKind::NotFound,
            Refusal::NotExpired => ApiErrorKind::KeyNotExpired,
            Refusal::IdempotencyMismatch => {
                return Self::invalid("Idempotency-Key", "was used for another request");
            }
            Refusal::Full(_) => ApiErrorKind::Overloaded,
            Refusal::Lease(_) | Refusal::NoTemplateForAlarm | Refusal::AlarmOfOtherTemplate => {
                ApiErrorKind::InvalidRequest
            }
            Refusal::NameTaken | Refusal::DeclaredLost => ApiErrorKind::Other,
            Refusal::AccessTokenExists(_) | Refusal::JoinTokenExists(_) => ApiErrorKind::InvalidRequest,
            Refusal::JoinTokenUnknown => ApiErrorKind::Unauthorized,
            Refusal::NotAdmitted(_) => ApiErrorKind::Forbidden,
            Refusal::LastAdmin
            | Refusal::FilesNotAsked
            | Refusal::ForeignFiles
            | Refusal::Checkpoint(_)
            | Refusal::TemplateInUse(_)
            | Refusal::VersionChanged(_)
            | Refusal::Checksum(_)
            | Refusal::FormatLevel(_)
            | Refusal::LevelTooLow
            | Refusal::DroneRestarted(_) => ApiErrorKind::ChangeUnsafe,
            // Nothing was done. A retry helps only after an operator acts or, in a cluster restored from a
            // backup, after the wait for the old cluster's backends to terminate.
            Refusal::ChecksumsDiffer { .. } | Refusal::Superseded { .. } | Refusal::Restored { .. } => {
                ApiErrorKind::NoLeader
            }
        };
        let retry_after_s = match &refusal {
            Refusal::ChecksumsDiffer { .. } | Refusal::Superseded { .. } => Some(OPERATOR_RETRY_AFTER_S),
            Refusal::Restored { wait_ms } | Refusal::BacksOff { wait_ms, .. } => Some(wait_ms.div_ceil(1000)),
            _ => None,
        };
        let files = match refusal {
            Refusal::FilesUnavailable { is_brief: true, .. } => Some(Outage::Brief),
            Refusal::FilesUnavailable { .. } => Some(Outage::Lasting),
            _ => None,
        };
        let hint = if refusal == Refusal::Kept { "; an operator keeps it, or its alarm is due" } else { "" };
        Self { retry_after_s, files, ..Self::new(kind, format!("{refusal}{hint}")) }
    }
}

impl From<ReplicaError> for Failure {
    fn from(error: ReplicaError) -> Self {
        let message = error.to_string();
        match error {
            ReplicaError::Missing(_) => Self::not_found(message),
            ReplicaError::Full(_) => Self {
                status: Some(StatusCode::INSUFFICIENT_STORAGE),
                ..Self::new(ApiErrorKind::Overloaded, message)
            },
            ReplicaError::Busy(_) => Self::new(ApiErrorKind::Overloaded, message),
            ReplicaError::Unreachable(_) | ReplicaError::Failed(_) => {
                Self { files: Some(Outage::Lasting), ..Self::new(ApiErrorKind::NoDroneAvailable, message) }
            }
        }
    }
}

impl From<MemberError> for Failure {
    fn from(error: MemberError) -> Self {
        let kind = match &error {
            MemberError::NotLeader | MemberError::Stopped(_) => ApiErrorKind::NoLeader,
            MemberError::OutcomeUnknown(_) => ApiErrorKind::OutcomeUnknown,
            MemberError::IdUsed(_) | MemberError::LostDisk(_) | MemberError::Named { .. } => {
                ApiErrorKind::MemberIdUsed
            }
            MemberError::Invalid { .. } => ApiErrorKind::InvalidRequest,
            MemberError::NoSuchMember(_) => ApiErrorKind::NotFound,
            MemberError::Busy(_) => ApiErrorKind::ChangeInProgress,
            MemberError::Unsafe(_) => ApiErrorKind::ChangeUnsafe,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<InitError> for Failure {
    fn from(error: InitError) -> Self {
        let kind = match &error {
            InitError::Invalid { .. } => ApiErrorKind::InvalidRequest,
            InitError::NoAnswer { .. } | InitError::Bound { .. } | InitError::OtherToken => {
                ApiErrorKind::ChangeUnsafe
            }
            InitError::Busy => ApiErrorKind::ChangeInProgress,
            InitError::AlreadyInitialised { .. } => ApiErrorKind::AlreadyInitialised,
            InitError::Storage(_) => ApiErrorKind::Other,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<BackupRefused> for Failure {
    fn from(refused: BackupRefused) -> Self {
        let kind = match &refused {
            BackupRefused::Busy => ApiErrorKind::Overloaded,
            BackupRefused::NotFormed => ApiErrorKind::NoLeader,
            BackupRefused::State(_) => ApiErrorKind::Other,
        };
        Self::new(kind, refused.to_string())
    }
}

impl Failure {
    /// Logs the failure under a new error id, and returns the response body.
    pub fn logged_body(&self) -> Value {
        let message = holdfast_logging::abridged(&self.message, MESSAGE_BYTES_MAX).into_owned();
        let body = ApiError { id: ids::error_id(), kind: self.kind, message };
        if self.kind == ApiErrorKind::Other {
            tracing::error!(id = %body.id, message = %body.message, "request failed");
        } else {
            // Do not log the message: it may quote a secret that the client put in the wrong field.
            tracing::debug!(id = %body.id, kind = ?body.kind, "request refused");
        }
        if self.files.is_some() {
            let ApiError { id, kind, message } = body;
            return json!({"id": id, "kind": kind, "code": FILES_UNAVAILABLE, "message": message});
        }
        json!(body)
    }

    /// Returns `Retry-After` in seconds, or `None` if a retry cannot help.
    pub fn retry_after(&self) -> Option<u64> {
        let may_pass = matches!(
            self.kind,
            ApiErrorKind::NoLeader
                | ApiErrorKind::Overloaded
                | ApiErrorKind::ChangeInProgress
                | ApiErrorKind::NoDroneAvailable
                | ApiErrorKind::BackendFailing
        );
        may_pass.then(|| self.retry_after_s.unwrap_or(RETRY_AFTER_S))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = (self.status(), Json(self.logged_body())).into_response();
        // The audit log reads the error kind from the response's extensions.
        response.extensions_mut().insert(self.kind);
        if let Some(seconds) = self.retry_after() {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_has_the_status_of_the_contract() {
        for (refusal, kind, status) in [
            (Refusal::NotFormed, ApiErrorKind::NoLeader, 503),
            (Refusal::TagMismatch { held: "t".into() }, ApiErrorKind::KeyHeld, 409),
            (Refusal::NoSpawnConfig, ApiErrorKind::KeyUnheldNoSpawnConfig, 409),
            (Refusal::NoDrone, ApiErrorKind::NoDroneAvailable, 503),
            (Refusal::BackendIdUsed("b".into()), ApiErrorKind::BackendIdUsed, 409),
            (Refusal::NoSuchKey, ApiErrorKind::NotFound, 404),
            (Refusal::NotExpired, ApiErrorKind::KeyNotExpired, 409),
            (Refusal::IdempotencyMismatch, ApiErrorKind::InvalidRequest, 400),
            (Refusal::Full("x".into()), ApiErrorKind::Overloaded, 503),
            (Refusal::ChecksumsDiffer { index: 64 }, ApiErrorKind::NoLeader, 503),
            (Refusal::Checksum("x".into()), ApiErrorKind::ChangeUnsafe, 409),
            (Refusal::FormatLevel("x".into()), ApiErrorKind::ChangeUnsafe, 409),
            (Refusal::DroneRestarted("dr-a".into()), ApiErrorKind::ChangeUnsafe, 409),
        ] {
            let failure = Failure::from(refusal);
            assert_eq!((failure.kind, failure.status().as_u16()), (kind, status));
        }
    }

    #[test]
    fn a_definite_no_and_an_unknown_outcome_are_told_apart() {
        assert_eq!(Failure::from(ProposeError::NoLeader).status().as_u16(), 503);
        assert_eq!(Failure::from(ProposeError::OutcomeUnknown(String::new())).status().as_u16(), 504);
        assert_eq!(Failure::from(ProposeError::TooLarge(2, 1)).status().as_u16(), 413);
        let response = Failure::from(ProposeError::NoLeader).into_response();
        assert_eq!(response.headers()[header::RETRY_AFTER], "1");
        assert_eq!(Failure::from(Refusal::NoDrone).into_response().headers()[header::RETRY_AFTER], "1");
    }

    #[test]
    fn a_restored_cluster_says_when_keys_can_be_acquired() {
        let failure = Failure::from(Refusal::Restored { wait_ms: 41_001 });
        assert!(failure.message.contains("restored from a backup") && failure.message.contains("42 s"));
        let response = failure.into_response();
        assert_eq!(
            (response.status().as_u16(), &response.headers()[header::RETRY_AFTER]),
            (503, &HeaderValue::from(42))
        );
    }

    #[test]
    fn a_key_that_backs_off_says_why_and_for_how_long() {
        let cause = "app: No such file or directory".to_owned();
        let failure = Failure::from(Refusal::BacksOff { wait_ms: 3_001, failed_starts: 4, cause });
        assert!(failure.message.contains("the last 4 backends") && failure.message.contains("(app: No such"));
        let response = failure.into_response();
        assert_eq!(
            (response.status().as_u16(), &response.headers()[header::RETRY_AFTER]),
            (503, &HeaderValue::from(4))
        );
    }

    #[test]
    fn every_refused_change_has_its_status() {
        let text = String::new;
        for (error, status) in [
            (MemberError::NotLeader, 503),
            (MemberError::OutcomeUnknown(text()), 504),
            (MemberError::IdUsed(4), 409),
            (MemberError::LostDisk(4), 409),
            (MemberError::Named { peer_addr: text(), member: 4, cluster_id: text() }, 409),
            (MemberError::Invalid { field: "id".into(), problem: text() }, 400),
            (MemberError::NoSuchMember(4), 404),
            (MemberError::Busy(text()), 409),
            (MemberError::Unsafe(text()), 409),
            (MemberError::Stopped(text()), 503),
        ] {
            assert_eq!(Failure::from(error.clone()).status().as_u16(), status, "{error:?}");
        }
        let busy = Failure::from(MemberError::Busy(text())).into_response();
        assert_eq!(busy.headers()[header::RETRY_AFTER], "1");
    }
}
