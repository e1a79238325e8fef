//! Queries to the controller of the present session, and their replies.

use super::failure::{Failure, Result};
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::{FilesFailure, FilesQuery, FilesReply, Numbered, QUERIES_MAX};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;

/// Longest wait for a session and a reply in it.
const REPLY_MAX: Duration = Duration::from_secs(10);

type Reply = std::result::Result<FilesReply, FilesFailure>;

pub(super) struct FilesSession {
    /// It is weak because the event loop ends a session by dropping its sender.
    sender: mpsc::WeakSender<MessageFromDrone>,
    permits: Arc<Semaphore>,
    /// A query keeps its permit until the reply, even if the asker has given up.
    queries: Mutex<HashMap<u64, (oneshot::Sender<Reply>, OwnedSemaphorePermit)>>,
}

impl FilesSession {
    /// Never waits. A session without room is about to be replaced.
    pub(super) fn send(&self, message: MessageFromDrone) -> Option<()> {
        self.sender.upgrade()?.try_send(message).ok()
    }
}

#[derive(Default)]
pub(super) struct ControllerLink {
    pub(super) session: watch::Sender<Option<Arc<FilesSession>>>,
    next_id: AtomicU64,
}

impl ControllerLink {
    /// Fails the queries of the previous session. `sender` is absent without a controller that knows of files.
    pub(super) fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        let session = sender.map(|sender| FilesSession {
            sender: sender.downgrade(),
            permits: Arc::new(Semaphore::new(QUERIES_MAX)),
            queries: Mutex::default(),
        });
        if let Some(previous) = self.session.send_replace(session.map(Arc::new)) {
            previous.permits.close();
            previous.queries.lock().clear();
        }
    }

    pub(super) fn take_reply(&self, Numbered { id, body }: Numbered<Reply>) {
        let query = self.session.borrow().as_ref().and_then(|session| session.queries.lock().remove(&id));
        if let Some((asker, _permit)) = query {
            let _ = asker.send(body);
        }
    }

    pub(super) async fn ask(&self, query: FilesQuery) -> Result<FilesReply> {
        self.ask_within(REPLY_MAX, query).await
    }

    pub(super) async fn ask_within(&self, limit: Duration, body: FilesQuery) -> Result<FilesReply> {
        let asked = async {
            let session = self.session.subscribe().wait_for(Option::is_some).await.ok()?.clone()?;
            let permit = Arc::clone(&session.permits).acquire_owned().await.ok()?;
            let (id, (asker, reply)) = (self.next_id.fetch_add(1, Ordering::Relaxed), oneshot::channel());
            session.queries.lock().insert(id, (asker, permit));
            if session.send(MessageFromDrone::FilesQuery(Numbered { id, body })).is_none() {
                session.queries.lock().remove(&id);
            }
            reply.await.ok()
        };
        match timeout(limit, asked).await {
            Ok(Some(Err(FilesFailure::Failed(why)))) => Err(Failure::NoReply(why)),
            Ok(Some(reply)) => Ok(reply?),
            Ok(None) => Err(Failure::NoReply("the session has ended".to_owned())),
            Err(_) => Err(Failure::NoReply(format!("timed out after {limit:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn a_query_waits_for_a_session_and_ends_with_it() {
        let link = ControllerLink::default();
        let (sender, mut sent) = mpsc::channel(8);
        let controller = async {
            link.set_session(Some(&sender));
            let Some(MessageFromDrone::FilesQuery(Numbered { id, .. })) = sent.recv().await else { panic!() };
            link.take_reply(Numbered { id, body: Err(FilesFailure::Refused("level".into())) });
            sent.recv().await.unwrap();
            link.set_session(None);
        };
        let ask = || link.ask_within(LONG, FilesQuery::Unsaved {});
        let (first, second, ()) = tokio::join!(biased; ask(), ask(), controller);
        let mut failures = [first, second].map(|reply| reply.unwrap_err().to_string());
        failures.sort();
        assert_eq!(failures, ["level", "no controller has replied: the session has ended"]);
    }
}
