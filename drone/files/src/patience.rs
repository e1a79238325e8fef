//! Repeats requests through a fault of a few seconds, and lets them fail at once during one that lasts.

use crate::error::{FilesError, Result};
use holdfast_types::backoff::{Backoff, jittered};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Well within the time for which a proxy holds a response.
const FAULT_MAX: Duration = Duration::from_secs(8);
/// Nobody waits for a deletion, and one that is refused has to be reported.
const DELETE_FAULT_MAX: Duration = Duration::from_secs(3);
const PAUSES: Backoff = Backoff::from_ms(100, 1_000);

/// A store can refuse one kind and serve the others.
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
    /// A store that has never worked is more likely set up wrongly.
    has_worked: bool,
    /// For each kind, the first failure since its last success.
    since: [Option<Instant>; 3],
}

impl Faults {
    fn note_success(&mut self, kind: RequestKind) {
        self.since[kind as usize] = None;
        self.has_worked = true;
    }

    /// Returns whether to repeat the request. It has `own_since` because the requests of others may succeed meanwhile.
    fn note_failure(&mut self, kind: RequestKind, own_since: &mut Option<Instant>, now: Instant) -> bool {
        let since = *own_since.get_or_insert(*self.since[kind as usize].get_or_insert(now));
        let fault_max = if matches!(kind, RequestKind::Delete) { DELETE_FAULT_MAX } else { FAULT_MAX };
        self.has_worked && now - since < fault_max
    }
}

impl RetryBudget {
    pub async fn repeat<T, F>(&self, kind: RequestKind, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut own_since = None;
        let mut pauses = PAUSES;
        loop {
            let result = attempt().await;
            if !matches!(result, Err(FilesError::Store(_))) {
                self.0.lock().note_success(kind);
                return result;
            }
            if !self.0.lock().note_failure(kind, &mut own_since, Instant::now()) {
                return result;
            }
            sleep(jittered(pauses.next_pause(), rand::random())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RequestKind::{Read, Write};
    use super::*;

    #[test]
    fn a_request_is_repeated_until_its_kind_or_itself_has_failed_for_too_long() {
        let mut faults = Faults::default();
        let began = Instant::now();
        assert!(!faults.note_failure(Read, &mut None, began), "it has never worked");
        faults.note_success(Read);
        let mut first = None;
        assert!(faults.note_failure(Write, &mut first, began));
        assert!(faults.note_failure(Write, &mut first, began + FAULT_MAX / 2));
        let later = began + FAULT_MAX;
        assert!(!faults.note_failure(Write, &mut None, later), "a lasting fault delays no new request");
        assert!(faults.note_failure(Read, &mut None, later));
        faults.note_success(Write);
        assert!(!faults.note_failure(Write, &mut first, later));
    }
}
