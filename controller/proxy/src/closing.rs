//! Aborts what is open under a token that was revoked.
//!
//! The HTTP library does not poll a body while its client is not reading, so a body cannot abort itself. Instead the task that
//! serves the request is dropped: the connection with HTTP/1.1, the stream with HTTP/2. Such a task serves one request at a time,
//! and keeps that request's holder in a task-local variable.

use futures::FutureExt;
use futures::future::select;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Shared by the routes and requests of one [`holdfast_api::proxy::TokenHolder`], which keep it in use.
#[derive(Debug, Default)]
pub(crate) struct Holder {
    pub(crate) closed: CancellationToken,
}

struct Served {
    holder: Arc<Holder>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

tokio::task_local! {
    static SERVED: RefCell<Option<Served>>;
}

/// Runs a task until it ends, or the holder that it serves is closed. The task is polled first, so that a request which awaits
/// [`closed`] can still get a response.
pub(crate) fn closable(task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    SERVED.scope(RefCell::default(), select(Box::pin(task), poll_fn(poll_closed)).map(drop))
}

/// Sets whom the current task serves.
pub(crate) fn serve(holder: Option<Arc<Holder>>) {
    let served =
        holder.map(|holder| Served { closed: Box::pin(holder.closed.clone().cancelled_owned()), holder });
    let _ = SERVED.try_with(|current| current.replace(served));
}

/// Whom the current task serves.
pub(crate) fn holder() -> Option<Arc<Holder>> {
    SERVED.try_with(|current| current.borrow().as_ref().map(|served| served.holder.clone())).ok().flatten()
}

/// Completes when the holder that the current task serves is closed.
pub(crate) async fn closed() {
    poll_fn(poll_closed).await;
}

fn poll_closed(cx: &mut Context<'_>) -> Poll<()> {
    let polled = SERVED
        .try_with(|current| current.borrow_mut().as_mut().map(|served| served.closed.as_mut().poll(cx)));
    polled.ok().flatten().unwrap_or(Poll::Pending)
}
