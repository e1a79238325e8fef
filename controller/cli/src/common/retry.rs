use backon::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// Returns a constant backoff of `pause` that ends once `timeout` has elapsed. The limits in `backon` are
/// unsuitable because they count only the pauses, and not the time spent in attempts.
pub(crate) fn every(pause: Duration, timeout: Duration) -> impl Backoff {
    let began = Instant::now();
    std::iter::repeat(pause).take_while(move |_| began.elapsed() < timeout)
}
