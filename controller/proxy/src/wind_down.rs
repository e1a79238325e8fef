//! Tracks the requests that a proxy lets finish (drains) before it exits.
//!
//! During the drain, each response tells its client to reconnect. In a restart, the proxy keeps accepting
//! connections until the requests from before the drain (`earlier`) have finished. New connections then wait
//! in the kernel's backlog while the requests that arrived during the drain (`later`) finish.

use hyper::{Method, Request, header};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

#[derive(Default)]
pub(crate) struct WindDown {
    pub(crate) begun: CancellationToken,
    pub(crate) earlier: TaskTracker,
    pub(crate) later: TaskTracker,
}

/// Counts a new connection as an unfinished request until its first request arrives, so a restart waits.
pub(crate) type Opening = Mutex<Option<TaskTrackerToken>>;

impl WindDown {
    pub(crate) fn begin(&self) {
        self.begun.cancel();
        self.earlier.close();
        self.later.close();
    }

    /// Completes `delay` after the wind-down has begun, or after the first poll if that is later.
    pub(crate) async fn after(&self, delay: Duration) {
        self.begun.cancelled().await;
        sleep(delay).await;
    }

    pub(crate) fn track_connection(&self) -> Opening {
        Mutex::new(Some(self.token()))
    }

    /// Tracks `request`, so that a proxy restart waits for it. Skips event streams, since they never end.
    pub(crate) fn track_request<B>(
        &self,
        request: &Request<B>,
        opening: &Opening,
    ) -> Option<TaskTrackerToken> {
        let is_event_source = request.method() == Method::GET
            && request.headers().get(header::ACCEPT).is_some_and(|accept| accept == "text/event-stream");
        let token = (!is_event_source).then(|| self.token());
        *opening.lock() = None;
        token
    }

    fn token(&self) -> TaskTrackerToken {
        if self.earlier.is_closed() { self.later.token() } else { self.earlier.token() }
    }
}
