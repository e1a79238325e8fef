//! Retries requests, and handles their expected refusals.

use backon::Backoff;
use holdfast_api::ApiErrorKind;
use holdfast_client::ClientError;
use std::time::Duration;
use tokio::time::Instant;

/// Returns a constant backoff of `pause` that ends once `timeout` has elapsed. The limits in `backon` are
/// unsuitable because they count only the pauses, and not the time spent in attempts.
pub(crate) fn every(pause: Duration, timeout: Duration) -> impl Backoff {
    let began = Instant::now();
    std::iter::repeat(pause).take_while(move |_| began.elapsed() < timeout)
}

/// Maps `NotFound` to `None`.
pub(crate) fn if_found<T>(response: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match response {
        Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => Ok(None),
        response => response.map(Some),
    }
}

/// Maps `NotFound` and `Forbidden` to `None`, for reads that decide whether to warn or ask for confirmation.
/// Any other error must end the command, which would otherwise proceed without asking.
pub(crate) fn if_readable<T>(read: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match read {
        Err(error) if error.kind() == Some(ApiErrorKind::Forbidden) => Ok(None),
        read => if_found(read),
    }
}
