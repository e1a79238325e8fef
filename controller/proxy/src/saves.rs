//! Waits for saves of backends' files, and decides when a controller is asked for one.
//!
//! Invariants:
//!
//! 1. A wait is released only by a request that was taken for sending after the wait began.
//! 2. Each backend has at most one request in flight. The waits that begin meanwhile share the next one.
//! 3. A wait depends neither on the backend nor on the session. It ends with a response, or with the timeout.

use crate::metrics::Metrics;
use holdfast_api::proxy::SaveRequest;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

/// A backend whose responses wait for saves.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Writer {
    pub(crate) backend: String,
    pub(crate) save_token: u64,
}

/// The waits that share one request. A yes sets it to true; anything else drops it.
type Waits = watch::Sender<bool>;

struct Asked {
    writer: Arc<Writer>,
    waits: Waits,
    at: Instant,
}

#[derive(Default)]
struct SaveQueue {
    /// The waits for each backend's next request. A backend is in here exactly while it is in `due` or in `asked`.
    next: HashMap<Arc<Writer>, Waits>,
    due: Vec<Arc<Writer>>,
    /// The requests in flight, by id.
    asked: HashMap<u64, Asked>,
    last_id: u64,
}

/// See the module.
pub(crate) struct Saves {
    queue: Mutex<SaveQueue>,
    /// Notified when [`Self::take_requests`] may have something.
    pub(crate) is_due: Notify,
    /// Counts the waits, for a proxy that stops.
    waiting: TaskTracker,
    timeout_ms: u64,
    metrics: Arc<Metrics>,
}

impl Saves {
    pub(crate) fn new(timeout_ms: u64, metrics: Arc<Metrics>) -> Self {
        Self {
            queue: Mutex::default(),
            is_due: Notify::new(),
            waiting: TaskTracker::new(),
            timeout_ms,
            metrics,
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Whether all that the backend has written so far is saved within the timeout.
    pub(crate) async fn wait(self: Arc<Self>, writer: Arc<Writer>) -> bool {
        let (_counted, began) = (self.waiting.token(), Instant::now());
        let mut response = self.join(&writer);
        let is_saved = matches!(timeout(self.timeout(), response.wait_for(|saved| *saved)).await, Ok(Ok(_)));
        self.metrics.waited_for_save(began.elapsed(), is_saved);
        if !is_saved {
            tracing::info!(
                backend = writer.backend,
                "a response is dropped, since its write may not be saved"
            );
        }
        is_saved
    }

    fn join(&self, writer: &Arc<Writer>) -> watch::Receiver<bool> {
        let queue = &mut *self.queue.lock();
        let waits = queue.next.entry(writer.clone()).or_insert_with(|| {
            queue.due.push(writer.clone());
            self.is_due.notify_one();
            Waits::default()
        });
        waits.subscribe()
    }

    /// The requests to send now, which then count as in flight.
    pub(crate) fn take_requests(&self) -> Vec<SaveRequest> {
        let queue = &mut *self.queue.lock();
        let mut requests = Vec::new();
        for writer in queue.due.drain(..) {
            let Some(waits) = queue.next.remove(&writer).filter(|waits| !waits.is_closed()) else { continue };
            queue.next.insert(writer.clone(), Waits::default());
            queue.last_id += 1;
            requests.push(self.request(queue.last_id, &writer));
            queue.asked.insert(queue.last_id, Asked { writer, waits, at: Instant::now() });
        }
        requests
    }

    /// The requests that a new session must repeat.
    pub(crate) fn in_flight(&self) -> Vec<SaveRequest> {
        self.queue.lock().asked.iter().map(|(id, asked)| self.request(*id, &asked.writer)).collect()
    }

    fn request(&self, id: u64, Writer { backend, save_token }: &Writer) -> SaveRequest {
        SaveRequest { id, backend: backend.clone(), save_token: *save_token, timeout_ms: self.timeout_ms }
    }

    pub(crate) fn responded(&self, id: u64, saved: bool) {
        let mut queue = self.queue.lock();
        if let Some(Asked { writer, waits, .. }) = queue.asked.remove(&id) {
            waits.send_replace(saved);
            queue.due.push(writer);
            self.is_due.notify_one();
        }
    }

    /// Gives up the requests whose waits have all timed out, so that a lost response does not block its backend.
    pub(crate) fn expire(&self, now: Instant) {
        let queue = &mut *self.queue.lock();
        let expired = queue.asked.extract_if(|_, asked| now >= asked.at + self.timeout());
        queue.due.extend(expired.map(|(_, asked)| asked.writer));
    }

    /// Returns when nothing waits, at the latest after one timeout.
    pub(crate) async fn drain(&self) {
        self.waiting.close();
        let _ = timeout(self.timeout(), self.waiting.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT_MS: u64 = 30_000;

    fn saves() -> Saves {
        Saves::new(TIMEOUT_MS, Arc::default())
    }

    fn join(saves: &Saves, save_token: u64) -> watch::Receiver<bool> {
        saves.join(&Arc::new(Writer { backend: "ba-1".into(), save_token }))
    }

    /// The id and the token of each.
    fn take(saves: &Saves) -> Vec<(u64, u64)> {
        saves.take_requests().iter().map(|request| (request.id, request.save_token)).collect()
    }

    #[test]
    fn waits_share_the_first_request_that_is_sent_after_they_begin() {
        let saves = saves();
        let early = [join(&saves, 7), join(&saves, 7)];
        assert_eq!(take(&saves), [(1, 7)]);
        let late = [join(&saves, 7), join(&saves, 7)];
        assert_eq!(take(&saves), []);
        for _ in 0..2 {
            saves.responded(1, true);
        }
        assert!(early.iter().all(|wait| *wait.borrow()) && late.iter().all(|wait| !*wait.borrow()));
        assert_eq!(take(&saves), [(2, 7)]);
        saves.responded(2, true);
        assert!(late.iter().all(|wait| *wait.borrow()));
        assert_eq!(take(&saves), []);
        assert!(saves.queue.lock().next.is_empty());
    }

    #[test]
    fn a_later_backend_with_the_same_id_has_its_own_requests() {
        let saves = saves();
        let (old, new) = (join(&saves, 7), join(&saves, 9));
        assert_eq!(take(&saves), [(1, 7), (2, 9)]);
        saves.responded(2, true);
        assert!(*new.borrow() && !*old.borrow());
    }

    #[test]
    fn a_request_without_a_response_is_given_up_and_a_late_yes_releases_nothing() {
        let saves = saves();
        let _first = join(&saves, 7);
        assert_eq!(take(&saves), [(1, 7)]);
        let second = join(&saves, 7);
        saves.expire(Instant::now());
        assert_eq!(take(&saves), []);
        saves.expire(Instant::now() + Duration::from_millis(TIMEOUT_MS));
        assert_eq!(take(&saves), [(2, 7)]);
        saves.responded(1, true);
        assert!(!*second.borrow());
    }
}
