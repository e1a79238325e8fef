//! Sends numbered queries to the current session's controller and matches the replies to them.

use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_types::PendingRequests;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// An unanswered query. It keeps its permits until the reply, even if the caller has given up.
struct PendingQuery<R> {
    caller: oneshot::Sender<R>,
    _permits: Vec<OwnedSemaphorePermit>,
}

/// The queries of one session, whose replies are of type `R`.
pub struct QuerySession<R> {
    /// The queue to the controller. It is weak because the event loop ends a session by dropping its sender.
    sender: mpsc::WeakSender<MessageFromDrone>,
    permits: Arc<Semaphore>,
    queries: Arc<Mutex<PendingRequests<PendingQuery<R>>>>,
    fastest_reply: Mutex<Duration>,
}

impl<R> QuerySession<R> {
    /// Queues `message`. Returns `None` if the session has ended, or is about to because its queue is full.
    pub fn send(&self, message: MessageFromDrone) -> Option<()> {
        self.sender.upgrade()?.try_send(message).ok()
    }

    /// Returns the shortest reply time so far, which is an upper bound for the link's round trip.
    pub fn fastest_reply(&self) -> Duration {
        *self.fastest_reply.lock()
    }

    pub async fn query(
        &self,
        message: impl FnOnce(u64) -> MessageFromDrone,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Option<R> {
        let mut permits = vec![Arc::clone(&self.permits).acquire_owned().await.ok()?];
        permits.extend(permit);
        let began = Instant::now();
        let (_, reply) = self.start(message, permits);
        let reply = reply.await.ok()?;
        let mut fastest = self.fastest_reply.lock();
        *fastest = began.elapsed().min(*fastest);
        Some(reply)
    }

    fn start(
        &self,
        message: impl FnOnce(u64) -> MessageFromDrone,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> (u64, oneshot::Receiver<R>) {
        let (caller, reply) = oneshot::channel();
        let id = self.queries.lock().insert(PendingQuery { caller, _permits: permits });
        // Fail the query here if the session has already ended, since nothing else would remove it.
        if self.permits.is_closed() || self.send(message(id)).is_none() {
            self.queries.lock().remove(id);
        }
        (id, reply)
    }
}

struct PendingGuard<'a, R>(&'a QuerySession<R>, u64);

impl<R> Drop for PendingGuard<'_, R> {
    fn drop(&mut self) {
        self.0.queries.lock().remove(self.1);
    }
}

/// Sends one kind of query through whichever session is current.
pub struct QueryLink<R> {
    pub session: watch::Sender<Option<Arc<QuerySession<R>>>>,
    queries_max: usize,
    /// The unanswered queries, numbered across sessions so that a late reply matches no later query.
    queries: Arc<Mutex<PendingRequests<PendingQuery<R>>>>,
}

impl<R> QueryLink<R> {
    /// Creates a link that allows `queries_max` unanswered calls of [`Self::query`] per session.
    pub fn new(queries_max: usize) -> Self {
        Self { session: watch::Sender::new(None), queries_max, queries: Arc::default() }
    }

    /// Replaces the current session and fails the previous session's pending queries.
    pub fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        let session = sender.map(|sender| QuerySession {
            sender: sender.downgrade(),
            permits: Arc::new(Semaphore::new(self.queries_max)),
            queries: Arc::clone(&self.queries),
            fastest_reply: Mutex::new(Duration::MAX),
        });
        // Swap the session and clear the old queries under one lock, so that no new query is cleared too.
        self.session.send_modify(|present| {
            if let Some(previous) = std::mem::replace(present, session.map(Arc::new)) {
                previous.permits.close();
                self.queries.lock().clear();
            }
        });
    }

    /// Waits until [`Self::set_session`] is called with `sender`. Never returns if `sender` is closed.
    pub async fn wait_for_session(&self, sender: &mpsc::WeakSender<MessageFromDrone>) {
        let is_set = |session: &Option<Arc<QuerySession<R>>>| {
            let present = session.as_ref().and_then(|session| session.sender.upgrade());
            present.zip(sender.upgrade()).is_some_and(|(present, wanted)| present.same_channel(&wanted))
        };
        // This cannot fail, since the watch lives as long as `self`.
        let _ = self.session.subscribe().wait_for(is_set).await;
    }

    pub fn take_reply(&self, Numbered { id, body }: Numbered<R>) {
        let query = self.queries.lock().remove(id);
        if let Some(query) = query {
            let _ = query.caller.send(body);
        }
    }

    /// Sends a query once a session is below its limit on unanswered queries, and waits for the reply.
    /// Returns `None` if the session ends first. `permit` is held for as long as the query is unanswered.
    pub async fn query(
        &self,
        message: impl FnOnce(u64) -> MessageFromDrone,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Option<R> {
        self.present().await?.query(message, permit).await
    }

    /// Sends a query whose reply may never come. It is exempt from the query limit, and cancelled on drop.
    pub async fn long_poll(&self, message: impl FnOnce(u64) -> MessageFromDrone) -> Option<R> {
        let session = self.present().await?;
        let (id, reply) = session.start(message, Vec::new());
        let _withdrawal = PendingGuard(&*session, id);
        reply.await.ok()
    }

    async fn present(&self) -> Option<Arc<QuerySession<R>>> {
        self.session.subscribe().wait_for(Option::is_some).await.ok()?.clone()
    }
}
