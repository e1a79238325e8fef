//! Requests with large bodies share one thread at a time.
//!
//! Parsing the largest body takes milliseconds. With hundreds of them in tokio's run queue, a drone's session would wait for
//! seconds at every step.

use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::middleware::Next;
use axum::response::Response;
use std::task::Poll;
use tokio::sync::Semaphore;

/// Longest body that is parsed without a turn, in bytes.
const SMALL_BYTES_MAX: u64 = 8 * 1024;
static TURN: Semaphore = Semaphore::const_new(1);

/// A layer for all paths. A body of unknown length counts as large.
pub async fn take_turns(request: Request, next: Next) -> Response {
    let length = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: u64| length > SMALL_BYTES_MAX)
        || request.headers().contains_key(TRANSFER_ENCODING)
    {
        return in_turns(&TURN, next.run(request)).await;
    }
    next.run(request).await
}

/// Polls `work` only while it has the turn. Waiting for a slow client or for the leader takes none.
async fn in_turns<T>(turn: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        let permit = turn.acquire().await;
        if let Poll::Ready(done) = futures::poll!(&mut work) {
            return done;
        }
        drop(permit);
        // `work` has this task's waker.
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn work_runs_only_in_its_turn_and_waits_without_it() {
        let turn = Semaphore::new(1);
        let (send, body) = tokio::sync::oneshot::channel();
        let mut slow = in_turns(&turn, body).boxed();
        assert!((&mut slow).now_or_never().is_none());
        let other = turn.try_acquire().unwrap();
        send.send(7).unwrap();
        assert!((&mut slow).now_or_never().is_none());
        drop(other);
        assert_eq!(slow.await, Ok(7));
    }
}
