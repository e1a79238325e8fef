//! Numbered queries to the controller of the present session, and their replies.

use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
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
}

impl<R> QuerySession<R> {
    /// Never waits. A session without room is about to be replaced.
    pub fn send(&self, message: MessageFromDrone) -> Option<()> {
        self.sender.upgrade()?.try_send(message).ok()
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
    next_id: AtomicU64,
}

impl<R> QueryLink<R> {
    /// At most `queries_max` calls of [`Self::query`] in a session are without a reply.
    pub fn new(queries_max: usize) -> Self {
        Self { session: watch::Sender::new(None), queries_max, next_id: AtomicU64::new(0) }
    }

    /// Fails the queries of the previous session.
    pub fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        let session = sender.map(|sender| QuerySession {
            sender: sender.downgrade(),
            permits: Arc::new(Semaphore::new(self.queries_max)),
            queries: Mutex::default(),
        });
        if let Some(previous) = self.session.send_replace(session.map(Arc::new)) {
            previous.permits.close();
            previous.queries.lock().clear();
        }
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
        let (session, id) = self.begin().await?;
        let mut permits = vec![Arc::clone(&session.permits).acquire_owned().await.ok()?];
        permits.extend(turn);
        session.ask(id, message(id), permits).await
    }

    /// As [`Self::query`], for one that may never get a reply. It takes up no room, and is forgotten with its asker.
    pub async fn long_poll(&self, message: impl FnOnce(u64) -> MessageFromDrone) -> Option<R> {
        let (session, id) = self.begin().await?;
        let _withdrawal = Withdrawal(&*session, id);
        session.ask(id, message(id), Vec::new()).await
    }

    async fn begin(&self) -> Option<(Arc<QuerySession<R>>, u64)> {
        let session = self.session.subscribe().wait_for(Option::is_some).await.ok()?.clone()?;
        Some((session, self.next_id.fetch_add(1, Ordering::Relaxed)))
    }
}
