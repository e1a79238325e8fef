//! The error responses of a backend's socket.

use holdfast_api::alarms::AlarmFailure;
use holdfast_api::files_socket::FilesFailure;
use hyper::StatusCode;
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RefusalKind {
    InvalidRequest,
    NotAllowed,
    WrongCaller,
    NotFound,
    MethodNotAllowed,
    NotHolder,
    Refused,
    NoFiles,
    TooLarge,
    TooManyRequests,
    /// The request may or may not have taken effect, and can be retried.
    Unavailable,
}

#[derive(Debug)]
pub(super) struct Refusal {
    kind: RefusalKind,
    message: String,
}

impl RefusalKind {
    pub(super) fn because(self, message: impl ToString) -> Refusal {
        Refusal { kind: self, message: message.to_string() }
    }
}

impl Refusal {
    pub(super) fn status(&self) -> StatusCode {
        match self.kind {
            RefusalKind::InvalidRequest => StatusCode::BAD_REQUEST,
            RefusalKind::NotAllowed | RefusalKind::WrongCaller => StatusCode::FORBIDDEN,
            RefusalKind::NotFound => StatusCode::NOT_FOUND,
            RefusalKind::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            RefusalKind::NotHolder | RefusalKind::Refused | RefusalKind::NoFiles => StatusCode::CONFLICT,
            RefusalKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            RefusalKind::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            RefusalKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Returns true if the response should carry `Retry-After`.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(self.kind, RefusalKind::TooManyRequests | RefusalKind::Unavailable)
    }

    pub(super) fn body(&self) -> String {
        format!("{}\n", serde_json::json!({"kind": self.kind, "message": self.message}))
    }
}

impl From<AlarmFailure> for Refusal {
    fn from(failure: AlarmFailure) -> Self {
        match failure {
            AlarmFailure::NotHolder => RefusalKind::NotHolder.because(AlarmFailure::NotHolder),
            AlarmFailure::Refused(why) => RefusalKind::Refused.because(why),
            AlarmFailure::Failed(why) => RefusalKind::Unavailable.because(why),
        }
    }
}

impl From<FilesFailure> for Refusal {
    fn from(failure: FilesFailure) -> Self {
        match failure {
            FilesFailure::Refused(why) => RefusalKind::Refused.because(why),
            FilesFailure::Failed(why) | FilesFailure::NotFound(why) => RefusalKind::Unavailable.because(why),
        }
    }
}
