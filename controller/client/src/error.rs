//! The client's error type, classified by how the caller can react.

use holdfast_api::{ApiError, ApiErrorKind, FieldError};

/// Why a request did not succeed.
///
/// ```
/// use holdfast_client::Client;
/// use holdfast_client::types::ApiErrorKind;
///
/// # use holdfast_fake_controller as fake;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let controller = fake::Fake::start(|_, _| fake::refusal(ApiErrorKind::NotFound)).await;
/// # let url = controller.url.clone();
/// let client = Client::new(vec![url])?;
/// let token = match client.get_key("nightly", "").await {
///     Ok(key) => Some(key.token),
///     Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => None,
///     Err(error) => return Err(error.into()),
/// };
/// assert_eq!(token, None, "the key is free");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ClientError {
    /// The service refused the request, with this HTTP status. A retry helps only after something changes.
    #[error("{0}")]
    Refused(ApiError, u16),
    /// The request may have taken effect. Retry it with the same `Idempotency-Key`, or read the state.
    #[error("the outcome is unknown: {detail}. The request may or may not have taken effect")]
    OutcomeUnknown {
        /// What happened to the last attempt.
        detail: String,
    },
    /// No controller could be reached, and nothing was done.
    #[error("no controller could be reached: {detail}")]
    Unreachable {
        /// What happened to the last attempt at each controller.
        detail: String,
    },
    /// The response is not from a Holdfast controller, or is from a version that this client does not know.
    #[error("{url} does not respond like a Holdfast controller: {detail}")]
    BadResponse {
        /// The URL that sent the response.
        url: String,
        /// The problem with the response.
        detail: String,
    },
    /// A controller URL is invalid, or there are none or too many.
    #[error(transparent)]
    BadUrl(#[from] FieldError),
}

impl ClientError {
    /// Returns the reason if the service refused the request.
    pub fn kind(&self) -> Option<ApiErrorKind> {
        match self {
            Self::Refused(error, _) => Some(error.kind),
            _ => None,
        }
    }
}
