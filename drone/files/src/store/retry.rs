//! The only place that retries a store's failed requests.
//!
//! Transient S3 errors get two quick retries. A [`RetryBudget`] retries any error while an outage is short.

use crate::store::error::{FilesError, Result};
use holdfast_types::backoff::{Backoff, jittered};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long requests are retried in an outage. It is far below the time that a proxy waits for a save.
const OUTAGE_MAX: Duration = Duration::from_secs(8);
/// How long a failing deletion is retried. No client waits for it, and a denied one should be reported soon.
const DELETE_OUTAGE_MAX: Duration = Duration::from_secs(3);
/// Enough retries to hide a closed connection or a brief overload.
const QUICK_RETRIES_MAX: u32 = 2;
/// The time limit for quick retries, from the request's first failure.
const QUICK_RETRIES_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSES: Backoff = Backoff::from_ms(100, 1_000);

/// Outages are tracked per kind of request, since a store can refuse one kind and serve the others.
#[derive(Clone, Copy)]
pub(crate) enum RequestKind {
    Read,
    Write,
    Delete,
}

#[derive(Default)]
pub(crate) struct RetryBudget(Mutex<Faults>);

#[derive(Default)]
struct Faults {
    /// Whether a request has ever succeeded. If not, the store is probably misconfigured.
    has_worked: bool,
    /// For each [`RequestKind`], the time of the first failure since the last success.
    since: [Option<Instant>; 3],
}

impl Faults {
    fn note_success(&mut self, kind: RequestKind) {
        self.since[kind as usize] = None;
        self.has_worked = true;
    }

    /// Records a failure, and returns whether to retry, which depends on the outage's length. The request
    /// keeps the outage's start in `own_since`, so that other requests' successes cannot prolong its retries.
    fn note_failure(&mut self, kind: RequestKind, own_since: &mut Option<Instant>, now: Instant) -> bool {
        let since = *own_since.get_or_insert(*self.since[kind as usize].get_or_insert(now));
        let fault_max = if matches!(kind, RequestKind::Delete) { DELETE_OUTAGE_MAX } else { OUTAGE_MAX };
        self.has_worked && now - since < fault_max
    }
}

pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(
    budget: Option<&RetryBudget>,
    kind: RequestKind,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let mut own_since = None;
    let mut first_failure = None;
    let mut retries = 0;
    loop {
        let (cause, is_transient) = match attempt().await {
            Err(FilesError::Transient(cause)) => (cause, true),
            Err(FilesError::Store(cause)) => (cause, false),
            result => {
                if let Some(budget) = budget {
                    budget.0.lock().note_success(kind);
                }
                return result;
            }
        };
        let now = Instant::now();
        let has_budget = budget.is_some_and(|it| it.0.lock().note_failure(kind, &mut own_since, now));
        let is_quick = now - *first_failure.get_or_insert(now) < QUICK_RETRIES_TIMEOUT
            && retries < QUICK_RETRIES_MAX
            && is_transient;
        if !has_budget && !is_quick {
            return Err(FilesError::Store(cause));
        }
        sleep(jittered(PAUSES.pause(retries), rand::random())).await;
        retries += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::RequestKind::{Read, Write};
    use super::*;
    use crate::store::link::STALL_TIMEOUT;

    #[test]
    fn a_request_is_repeated_until_its_kind_or_itself_has_failed_for_too_long() {
        let mut faults = Faults::default();
        let began = Instant::now();
        assert!(!faults.note_failure(Read, &mut None, began), "it has never worked");
        faults.note_success(Read);
        let mut first = None;
        assert!(faults.note_failure(Write, &mut first, began));
        assert!(faults.note_failure(Write, &mut first, began + OUTAGE_MAX / 2));
        let later = began + OUTAGE_MAX;
        assert!(!faults.note_failure(Write, &mut None, later), "a lasting fault delays no new request");
        assert!(faults.note_failure(Read, &mut None, later));
        faults.note_success(Write);
        assert!(!faults.note_failure(Write, &mut first, later));
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_that_always_stalls_is_retried_once() {
        let began = Instant::now();
        let stall = || async {
            sleep(STALL_TIMEOUT).await;
            Err::<(), _>(FilesError::Transient("stalled".to_owned()))
        };
        assert!(with_retries(None, Read, stall).await.is_err());
        assert_eq!(began.elapsed().as_secs() / STALL_TIMEOUT.as_secs(), 2);
    }
}
