//! The pauses of a request that is repeated with [`backon::Retryable`].

use backon::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// Pauses for `pause` after each failed attempt, until one fails when `timeout` has passed since this call. The
/// limits of `backon` count only the pauses, and not the time that the attempts take.
pub(crate) fn every(pause: Duration, timeout: Duration) -> impl Backoff {
    let began = Instant::now();
    std::iter::repeat(pause).take_while(move |_| began.elapsed() < timeout)
}
