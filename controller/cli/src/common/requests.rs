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

/// Maps `NotFound` and `Forbidden` to `None`, for reads that decide whether to ask for confirmation. Any
/// other error must end the command, which would otherwise proceed without asking.
pub(crate) fn if_readable<T>(read: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match read {
        Err(error) if matches!(error.kind(), Some(ApiErrorKind::NotFound | ApiErrorKind::Forbidden)) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}
