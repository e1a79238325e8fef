//! Hedges stalled requests, since S3 sometimes ignores a request but serves a duplicate at once.
//!
//! The first attempt continues, because the link may just be slow, so any request may arrive twice. If the
//! first attempt fails, hedging ends and [`crate::store::retry`] takes over. Hedging is in the transport because
//! only that layer can tell a missing response from a long download.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// The minimum wait before a duplicate request is sent, as AWS advises for small requests.
const WAIT_MIN: Duration = Duration::from_secs(2);
/// The longest that an overdue request may go without progress before it counts as stalled.
const QUIET_MAX: Duration = Duration::from_secs(10);
/// Uploads of at least this size are used to estimate the link's rate, and are duplicated sparingly.
const LARGE_BYTES: u64 = 256 << 10;
const LARGE_HEDGES_MAX: usize = 2;

#[derive(Debug)]
pub(crate) struct Hedges {
    /// The estimated time per byte of large uploads. The estimate rises at once and falls gradually.
    nanos_per_byte: AtomicU64,
    large: Semaphore,
}

impl Default for Hedges {
    fn default() -> Self {
        Self { nanos_per_byte: 1_000.into(), large: Semaphore::new(LARGE_HEDGES_MAX) }
    }
}

impl Hedges {
    /// Returns the first attempt's result, unless a duplicate request finishes sooner with one that
    /// `is_good`. Each attempt uploads `bytes`. `quiet_since` returns when any attempt last made progress.
    pub async fn send<T, F: Future<Output = T>>(
        &self,
        bytes: u64,
        quiet_since: impl Fn() -> Instant,
        attempt: impl Fn() -> F,
        is_good: impl Fn(&T) -> bool,
    ) -> T {
        let timed = || async {
            let began = Instant::now();
            let result = attempt().await;
            if bytes >= LARGE_BYTES && is_good(&result) {
                self.note_upload(bytes, began.elapsed());
            }
            result
        };
        let later = async {
            let mut wait = self.first_wait(bytes);
            let began = Instant::now();
            stalled(began, wait, &quiet_since).await;
            let _permit = if bytes >= LARGE_BYTES { self.large.acquire().await.ok() } else { None };
            // Check again: the request may have resumed during the wait for the permit.
            stalled(began, wait, &quiet_since).await;
            loop {
                wait = wait.saturating_mul(2);
                let began = Instant::now();
                let result = tokio::select! {
                    biased;
                    result = timed() => Some(result),
                    () = stalled(began, wait, &quiet_since) => None,
                };
                if let Some(result) = result.filter(&is_good) {
                    return result;
                }
                stalled(began, wait, &quiet_since).await;
            }
        };
        tokio::select! {
            biased;
            result = timed() => result,
            result = later => result,
        }
    }

    fn first_wait(&self, bytes: u64) -> Duration {
        WAIT_MIN + 2 * Duration::from_nanos(self.nanos_per_byte.load(Relaxed).saturating_mul(bytes))
    }

    fn note_upload(&self, bytes: u64, took: Duration) {
        let seen = took.saturating_sub(WAIT_MIN / 2).as_nanos() as u64 / bytes;
        let known = self.nanos_per_byte.load(Relaxed);
        self.nanos_per_byte.store(seen.max((3 * known + seen) / 4), Relaxed);
    }
}

/// Resolves once `wait` has passed since `began` and the request has stopped making progress.
async fn stalled(began: Instant, wait: Duration, quiet_since: &impl Fn() -> Instant) {
    let mut due = began + wait;
    loop {
        sleep_until(due).await;
        due = quiet_since() + wait.min(QUIET_MAX);
        if due <= Instant::now() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACK: u64 = 4 << 20;

    #[test]
    fn the_wait_follows_the_links_rate() {
        let hedges = Hedges::default();
        let seconds = |bytes| hedges.first_wait(bytes).as_secs();
        assert_eq!([100, PACK].map(seconds), [2, 10]);
        hedges.note_upload(PACK, Duration::from_secs(41));
        assert_eq!([100, PACK].map(seconds), [2, 81]);
        (0..30).for_each(|_| hedges.note_upload(PACK, Duration::from_millis(200)));
        assert_eq!(seconds(PACK), 2);
    }
}
