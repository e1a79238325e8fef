//! Throttles requests with large bodies to half of one thread in total.
//!
//! Parsing a large body takes milliseconds, so hundreds of them would stall drones' sessions for seconds.

use super::transfers::is_object_path;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::Response;
use futures::{FutureExt, StreamExt};
use holdfast_api::batch;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

const SMALL_BYTES_MAX: usize = 8 * 1024;
/// Largest batch that is parsed without throttling. Batches are also [paced](super::pace) by size.
const SMALL_BATCH_BYTES_MAX: usize = 64 * 1024;
/// If one poll of a large request takes at least this long, a pause of the same length follows.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Longest pause after a poll of a large request. A slower poll had another cause, such as a stalled disk.
const PAUSE_MAX: Duration = Duration::from_millis(50);
static TURN: Semaphore = Semaphore::const_new(1);
/// Large requests take turns through a permit. Batched lock renewals have this separate one, so that other
/// large requests cannot delay them until the locks expire.
static ROUNDS_TURN: Semaphore = Semaphore::const_new(1);

/// Returns true if the request's body may be large enough to need [`serve_throttled`].
pub fn may_be_large(request: &Request) -> bool {
    let path = request.uri().path();
    let bytes_max = if path == batch::PATH { SMALL_BATCH_BYTES_MAX } else { SMALL_BYTES_MAX };
    // Exempt store objects, which are not parsed and have their own permits.
    request.body().size_hint().exact().is_none_or(|bytes| bytes > bytes_max as u64) && !is_object_path(path)
}

pub async fn serve_throttled<F: Future<Output = Response>>(
    request: Request,
    serve: impl FnOnce(Request) -> F,
) -> Response {
    let turn = if request.uri().path() == "/ctrl/key/renew-round" { &ROUNDS_TURN } else { &TURN };
    if request.body().size_hint().exact().is_some() {
        return poll_throttled(turn, &AtomicUsize::new(usize::MAX), serve(request)).await;
    }
    let read = Arc::new(AtomicUsize::new(0));
    poll_throttled(turn, &read, serve(request.map(|body| counted(body, read.clone())))).await
}

/// Adds the size of each chunk of `body` to `read`. Yields to the scheduler when the body becomes large, so
/// that `poll_throttled` notices the size and takes a permit before parsing starts.
fn counted(body: Body, read: Arc<AtomicUsize>) -> Body {
    Body::from_stream(body.into_data_stream().then(move |chunk| {
        let bytes = chunk.as_ref().map_or(0, |chunk| chunk.len());
        let before = read.fetch_add(bytes, Ordering::Relaxed);
        async move {
            if (before..before + bytes).contains(&SMALL_BYTES_MAX) {
                tokio::task::yield_now().await;
            }
            chunk
        }
    }))
}

/// Runs `work`. Once the byte count `read` shows a large body, each poll needs a permit from `turn`.
async fn poll_throttled<T>(turn: &'static Semaphore, read: &AtomicUsize, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        let is_large = read.load(Ordering::Relaxed) > SMALL_BYTES_MAX;
        let permit = if is_large { Some(turn.acquire().await) } else { None };
        let began = Instant::now();
        let polled = futures::poll!(&mut work);
        match began.elapsed() {
            took if took < PAUSE_MIN => drop(permit),
            took => drop(tokio::spawn(tokio::time::sleep(took.min(PAUSE_MAX)).map(|()| drop(permit)))),
        }
        if let Poll::Ready(done) = polled {
            return done;
        }
        // Return `Pending` once. `work` was polled with this task's waker, so it wakes the task when ready.
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_runs_only_in_its_turn_and_waits_without_it() {
        let turn = Box::leak(Box::new(Semaphore::new(1)));
        let large = AtomicUsize::new(SMALL_BYTES_MAX + 1);
        let (send, body) = tokio::sync::oneshot::channel();
        let mut slow = poll_throttled(turn, &large, body).boxed();
        assert!((&mut slow).now_or_never().is_none());
        let other = turn.acquire().await.unwrap();
        send.send(7).unwrap();
        assert!((&mut slow).now_or_never().is_none());
        drop(other);
        assert_eq!(slow.await, Ok(7));
    }

    #[tokio::test]
    async fn a_body_of_unknown_length_needs_a_turn_only_if_it_is_large() {
        let turn = Box::leak(Box::new(Semaphore::new(0)));
        for (bytes, ends) in [(SMALL_BYTES_MAX, true), (SMALL_BYTES_MAX + 1, false)] {
            let read = Arc::new(AtomicUsize::new(0));
            let body = Body::from_stream(futures::stream::iter([Ok::<_, std::io::Error>(vec![0; bytes])]));
            let parsed =
                poll_throttled(turn, &read, axum::body::to_bytes(counted(body, read.clone()), usize::MAX));
            assert_eq!(tokio::time::timeout(PAUSE_MAX, parsed).await.is_ok(), ends, "{bytes} bytes");
        }
    }
}
