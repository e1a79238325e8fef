//! Numbered queries to the controller of the present session, and their replies.

use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_types::PendingRequests;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// A query keeps its permits until the reply, even if the caller has given up.
struct PendingQuery<R> {
    caller: oneshot::Sender<R>,
    _permits: Vec<OwnedSemaphorePermit>,
}

/// The queries of one session, whose replies are of type `R`.
pub struct QuerySession<R> {
    /// Weak, because the event loop ends a session by dropping its sender.
    sender: mpsc::WeakSender<MessageFromDrone>,
    permits: Arc<Semaphore>,
    queries: Arc<Mutex<PendingRequests<PendingQuery<R>>>>,
    fastest_reply: Mutex<Duration>,
}

impl<R> QuerySession<R> {
    /// Never waits. A session without room is about to be replaced.
    pub fn send(&self, message: MessageFromDrone) -> Option<()> {
        self.sender.upgrade()?.try_send(message).ok()
    }

    /// An upper bound for the link's round trip.
    pub fn fastest_reply(&self) -> Duration {
        *self.fastest_reply.lock()
    }

    /// As [`QueryLink::query`], in this session only.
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
        // Nothing else would fail a query that was inserted after the session's end.
        if self.permits.is_closed() || self.send(message(id)).is_none() {
            self.queries.lock().remove(id);
        }
        (id, reply)
    }
}

/// Removes a query when it is dropped.
struct Withdrawal<'a, R>(&'a QuerySession<R>, u64);

impl<R> Drop for Withdrawal<'_, R> {
    fn drop(&mut self) {
        self.0.queries.lock().remove(self.1);
    }
}

/// One kind of query, over all sessions.
pub struct QueryLink<R> {
    /// Absent while the drone has no session.
    pub session: watch::Sender<Option<Arc<QuerySession<R>>>>,
    queries_max: usize,
    /// Shared by all sessions, so that a late reply matches no later query.
    queries: Arc<Mutex<PendingRequests<PendingQuery<R>>>>,
}

impl<R> QueryLink<R> {
    /// At most `queries_max` calls of [`Self::query`] in a session are without a reply.
    pub fn new(queries_max: usize) -> Self {
        Self { session: watch::Sender::new(None), queries_max, queries: Arc::default() }
    }

    /// Fails the queries of the previous session.
    pub fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        let session = sender.map(|sender| QuerySession {
            sender: sender.downgrade(),
            permits: Arc::new(Semaphore::new(self.queries_max)),
            queries: Arc::clone(&self.queries),
            fastest_reply: Mutex::new(Duration::MAX),
        });
        // Under the watch's lock, so that no query of the new session is cleared.
        self.session.send_modify(|present| {
            if let Some(previous) = std::mem::replace(present, session.map(Arc::new)) {
                previous.permits.close();
                self.queries.lock().clear();
            }
        });
    }

    /// Returns once [`Self::set_session`] has been called with this sender, and never if that is gone.
    pub async fn wait_for_session(&self, sender: &mpsc::WeakSender<MessageFromDrone>) {
        let is_set = |session: &Option<Arc<QuerySession<R>>>| {
            let present = session.as_ref().and_then(|session| session.sender.upgrade());
            present.zip(sender.upgrade()).is_some_and(|(present, wanted)| present.same_channel(&wanted))
        };
        // The watch lives as long as `self`.
        let _ = self.session.subscribe().wait_for(is_set).await;
    }

    /// Passes a reply to the task that waits for it.
    pub fn take_reply(&self, Numbered { id, body }: Numbered<R>) {
        let query = self.queries.lock().remove(id);
        if let Some(query) = query {
            let _ = query.caller.send(body);
        }
    }

    /// Waits for a session, for a slot in it and for the reply. Returns `None` if the session ends first.
    /// `permit` is held for as long as the slot.
    pub async fn query(
        &self,
        message: impl FnOnce(u64) -> MessageFromDrone,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Option<R> {
        self.present().await?.query(message, permit).await
    }

    /// As [`Self::query`], but a reply may never come. Takes no slot, and is withdrawn when it is dropped.
    pub async fn long_poll(&self, message: impl FnOnce(u64) -> MessageFromDrone) -> Option<R> {
        let session = self.present().await?;
        let (id, reply) = session.start(message, Vec::new());
        let _withdrawal = Withdrawal(&*session, id);
        reply.await.ok()
    }

    async fn present(&self) -> Option<Arc<QuerySession<R>>> {
        self.session.subscribe().wait_for(Option::is_some).await.ok()?.clone()
    }
}
