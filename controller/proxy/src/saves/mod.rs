//! Delays responses until their backends' files are saved, and batches the save requests to the controller.
//!
//! Invariants:
//!
//! 1. A response is released only by a save request that was dequeued after the response began to wait.
//! 2. Each backend has at most one save request in flight. Responses that arrive meanwhile share the next.
//! 3. Waiting outlasts the backend and the controller session. It ends with a reply or a timeout.

pub(crate) mod gate;
pub(crate) mod held_body;
pub(crate) mod held_stream;

use crate::http::response::ProxyError;
use crate::metrics::Metrics;
use holdfast_api::proxy::SaveRequest;
use holdfast_types::PendingRequests;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// A backend whose responses wait for saves.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Writer {
    pub(crate) backend: String,
    pub(crate) save_token: u64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the write may not be saved")]
pub(crate) struct NotSaved;

impl From<NotSaved> for ProxyError {
    fn from(NotSaved: NotSaved) -> Self {
        Self::NotSaved
    }
}

/// A wait for one save. Dropping it cancels the wait.
pub(crate) struct Wait {
    request: watch::Receiver<bool>,
    /// The task that awaits the response; `None` once it has completed.
    task: Option<AbortOnDropHandle<bool>>,
    writer: Arc<Writer>,
    metrics: Arc<Metrics>,
}

impl Wait {
    /// Polls for the save, and succeeds at most once. A failure is counted in the metrics here, so that each
    /// dropped response counts once.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NotSaved>> {
        let Some(task) = &mut self.task else { return Poll::Ready(Err(NotSaved)) };
        let is_saved = ready!(Pin::new(task).poll(cx)).unwrap_or(false);
        self.task = None;
        if is_saved {
            return Poll::Ready(Ok(()));
        }
        self.metrics.save_failures.inc();
        tracing::info!(
            backend = self.writer.backend,
            "a response is dropped, since its write may not be saved"
        );
        Poll::Ready(Err(NotSaved))
    }
}

/// Notifies the responses that wait for one save request. It sends true on success, and is dropped otherwise.
type Waits = watch::Sender<bool>;

struct PendingSave {
    writer: Arc<Writer>,
    waits: Waits,
    at: Instant,
}

#[derive(Default)]
struct SaveQueue {
    /// The waits for each backend's next save request. A backend has an entry here exactly while it is in
    /// `due` or `in_flight`.
    next: HashMap<Arc<Writer>, Waits>,
    due: Vec<Arc<Writer>>,
    in_flight: PendingRequests<PendingSave>,
}

pub(crate) struct Saves {
    queue: Mutex<SaveQueue>,
    /// Notified when [`Self::take_requests`] may have requests to send.
    pub(crate) is_due: Notify,
    /// The total bytes of all backends' responses that are buffered until a save.
    pub(crate) held_bytes: AtomicUsize,
    /// Tracks the tasks that wait for saves, so that a stopping proxy can let them finish.
    waiting: TaskTracker,
    timeout_ms: u64,
    metrics: Arc<Metrics>,
}

impl Saves {
    pub(crate) fn new(timeout_ms: u64, metrics: Arc<Metrics>) -> Self {
        Self {
            queue: Mutex::default(),
            is_due: Notify::new(),
            held_bytes: AtomicUsize::new(0),
            waiting: TaskTracker::new(),
            timeout_ms,
            metrics,
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Starts a wait until everything that `writer` has written so far is saved.
    pub(crate) fn wait(self: &Arc<Self>, writer: &Arc<Writer>) -> Wait {
        let began = Instant::now();
        let request = self.join(writer);
        let mut response = request.clone();
        let saves = self.clone();
        // Wait in a separate task, since a body is not polled while its client is not reading.
        let task = AbortOnDropHandle::new(self.waiting.spawn(async move {
            let is_saved =
                matches!(timeout(saves.timeout(), response.wait_for(|saved| *saved)).await, Ok(Ok(_)));
            saves.metrics.waited_for_save(began.elapsed());
            is_saved
        }));
        Wait { request, task: Some(task), writer: writer.clone(), metrics: self.metrics.clone() }
    }

    /// Returns whether the save request of `wait` is still unsent, so that later writes can share that save.
    pub(crate) fn is_next(&self, wait: &Wait) -> bool {
        let queue = self.queue.lock();
        queue.next.get(&wait.writer).is_some_and(|waits| waits.subscribe().same_channel(&wait.request))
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

    /// Dequeues the save requests to send now, and marks them as in flight.
    pub(crate) fn take_requests(&self) -> Vec<SaveRequest> {
        let queue = &mut *self.queue.lock();
        let mut requests = Vec::new();
        for writer in queue.due.drain(..) {
            let Some(waits) = queue.next.remove(&writer).filter(|waits| !waits.is_closed()) else { continue };
            queue.next.insert(writer.clone(), Waits::default());
            let id =
                queue.in_flight.insert(PendingSave { writer: writer.clone(), waits, at: Instant::now() });
            requests.push(self.request(id, &writer));
        }
        requests
    }

    pub(crate) fn request_count(&self) -> u64 {
        self.queue.lock().in_flight.id_count()
    }

    /// Returns the save requests in flight, which a new controller session must resend.
    pub(crate) fn in_flight(&self) -> Vec<SaveRequest> {
        self.queue.lock().in_flight.iter().map(|(id, save)| self.request(*id, &save.writer)).collect()
    }

    fn request(&self, id: u64, Writer { backend, save_token }: &Writer) -> SaveRequest {
        SaveRequest { id, backend: backend.clone(), save_token: *save_token, timeout_ms: self.timeout_ms }
    }

    pub(crate) fn responded(&self, id: u64, saved: bool) {
        let mut queue = self.queue.lock();
        if let Some(PendingSave { writer, waits, .. }) = queue.in_flight.remove(id) {
            waits.send_replace(saved);
            if queue.next.get(&writer).is_some_and(Waits::is_closed) {
                // No response waits for another save of this backend, so drop its entry and request none.
                queue.next.remove(&writer);
            } else {
                queue.due.push(writer);
                self.is_due.notify_one();
            }
        }
    }

    /// Drops the sent save requests that timed out, so that a lost reply cannot block a backend's next save.
    pub(crate) fn expire(&self, now: Instant) {
        let queue = &mut *self.queue.lock();
        let expired = queue.in_flight.remove_if(|save| now >= save.at + self.timeout());
        queue.due.extend(expired.into_iter().map(|(_, save)| save.writer));
    }

    /// Waits until no response is waiting for a save, for at most one save timeout.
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
        let old = join(&saves, 7);
        let new = join(&saves, 9);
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
