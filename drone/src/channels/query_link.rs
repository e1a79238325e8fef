//! Numbered queries to the controller of the present session, and their replies.

use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// A query keeps its permits until the reply, even if the asker has given up.
struct Pending<R> {
    asker: oneshot::Sender<R>,
    _permits: Vec<OwnedSemaphorePermit>,
}

/// The queries of one session, whose replies are of type `R`.
pub struct QuerySession<R> {
    /// It is weak because the event loop ends a session by dropping its sender.
    sender: mpsc::WeakSender<MessageFromDrone>,
    permits: Arc<Semaphore>,
    queries: Mutex<HashMap<u64, Pending<R>>>,
    /// Shared by all sessions, so that a late reply matches no later query.
    next_id: Arc<AtomicU64>,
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
        turn: Option<OwnedSemaphorePermit>,
    ) -> Option<R> {
        let mut permits = vec![Arc::clone(&self.permits).acquire_owned().await.ok()?];
        permits.extend(turn);
        let id = self.next_id();
        let began = Instant::now();
        let reply = self.ask(id, message(id), permits).await?;
        let mut fastest = self.fastest_reply.lock();
        *fastest = began.elapsed().min(*fastest);
        Some(reply)
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    async fn ask(&self, id: u64, message: MessageFromDrone, permits: Vec<OwnedSemaphorePermit>) -> Option<R> {
        let (asker, reply) = oneshot::channel();
        self.queries.lock().insert(id, Pending { asker, _permits: permits });
        // Nothing else would fail a query that was inserted after the session's end.
        if self.permits.is_closed() || self.send(message).is_none() {
            self.queries.lock().remove(&id);
        }
        reply.await.ok()
    }
}

/// Removes a query when it is dropped.
struct Withdrawal<'a, R>(&'a QuerySession<R>, u64);

impl<R> Drop for Withdrawal<'_, R> {
    fn drop(&mut self) {
        self.0.queries.lock().remove(&self.1);
    }
}

/// One kind of query, over all sessions.
pub struct QueryLink<R> {
    /// Absent without a controller that knows this kind.
    pub session: watch::Sender<Option<Arc<QuerySession<R>>>>,
    queries_max: usize,
    next_id: Arc<AtomicU64>,
}

impl<R> QueryLink<R> {
    /// At most `queries_max` calls of [`Self::query`] in a session are without a reply.
    pub fn new(queries_max: usize) -> Self {
        Self { session: watch::Sender::new(None), queries_max, next_id: Arc::default() }
    }

    /// Fails the queries of the previous session.
    pub fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        let session = sender.map(|sender| QuerySession {
            sender: sender.downgrade(),
            permits: Arc::new(Semaphore::new(self.queries_max)),
            queries: Mutex::default(),
            next_id: Arc::clone(&self.next_id),
            fastest_reply: Mutex::new(Duration::MAX),
        });
        if let Some(previous) = self.session.send_replace(session.map(Arc::new)) {
            previous.permits.close();
            previous.queries.lock().clear();
        }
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
        let query = self.session.borrow().as_ref().and_then(|session| session.queries.lock().remove(&id));
        if let Some(query) = query {
            let _ = query.asker.send(body);
        }
    }

    /// Waits for a session, for room in it and for the reply. Returns `None` if the session ends first. `turn` is held for as
    /// long as the query takes up that room.
    pub async fn query(
        &self,
        message: impl FnOnce(u64) -> MessageFromDrone,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Option<R> {
        self.present().await?.query(message, turn).await
    }

    /// As [`Self::query`], for one that may never get a reply. It takes up no room, and is forgotten with its asker.
    pub async fn long_poll(&self, message: impl FnOnce(u64) -> MessageFromDrone) -> Option<R> {
        let session = self.present().await?;
        let id = session.next_id();
        let _withdrawal = Withdrawal(&*session, id);
        session.ask(id, message(id), Vec::new()).await
    }

    async fn present(&self) -> Option<Arc<QuerySession<R>>> {
        self.session.subscribe().wait_for(Option::is_some).await.ok()?.clone()
    }
}
