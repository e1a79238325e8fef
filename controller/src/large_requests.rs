//! Requests with large bodies share half of one thread.
//!
//! Parsing the largest body takes milliseconds. With hundreds of them in tokio's run queue, a drone's session would wait for
//! seconds at every step.

use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::middleware::Next;
use axum::response::Response;
use futures::FutureExt;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Longest body that is parsed without a turn, in bytes.
const SMALL_BYTES_MAX: u64 = 8 * 1024;
/// A turn that has taken at least so long is followed by a pause of the same length.
const PAUSE_MIN: Duration = Duration::from_millis(1);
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
async fn in_turns<T>(turn: &'static Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        let permit = turn.acquire().await;
        let began = Instant::now();
        let polled = futures::poll!(&mut work);
        match began.elapsed() {
            took if took < PAUSE_MIN => drop(permit),
            took => drop(tokio::spawn(tokio::time::sleep(took).map(|()| drop(permit)))),
        }
        if let Poll::Ready(done) = polled {
            return done;
        }
        // `work` has this task's waker.
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_runs_only_in_its_turn_and_waits_without_it() {
        let turn = Box::leak(Box::new(Semaphore::new(1)));
        let (send, body) = tokio::sync::oneshot::channel();
        let mut slow = in_turns(turn, body).boxed();
        assert!((&mut slow).now_or_never().is_none());
        let other = turn.acquire().await.unwrap();
        send.send(7).unwrap();
        assert!((&mut slow).now_or_never().is_none());
        drop(other);
        assert_eq!(slow.await, Ok(7));
    }
}
