//! Aborts the open requests and connections of a revoked token.
//!
//! hyper does not poll a body while its client is not reading, so a body cannot abort itself. Instead the
//! serving task is dropped: the connection in HTTP/1.1, the stream in HTTP/2. Such a task serves one request
//! at a time, and keeps that request's [`Holder`] in a task-local variable.

use futures::FutureExt;
use futures::future::select;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Signals that a [`holdfast_api::proxy::TokenHolder`]'s token is revoked. Its routes and requests share it.
#[derive(Debug, Default)]
pub(crate) struct Holder {
    pub(crate) closed: CancellationToken,
}

struct ServedHolder {
    holder: Arc<Holder>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

tokio::task_local! {
    static SERVED: RefCell<Option<ServedHolder>>;
}

/// Runs `task` until it ends or the token of the request that it serves is revoked. `task` is polled before
/// the revocation is checked, so that a request awaiting [`closed`] can still get a response.
pub(crate) fn closable(task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    SERVED.scope(RefCell::default(), select(Box::pin(task), poll_fn(poll_closed)).map(drop))
}

/// Makes the current task abort when `holder`'s token is revoked. `None` removes that link.
pub(crate) fn serve(holder: Option<Arc<Holder>>) {
    let served = holder
        .map(|holder| ServedHolder { closed: Box::pin(holder.closed.clone().cancelled_owned()), holder });
    let _ = SERVED.try_with(|current| current.replace(served));
}

/// Returns the revocation signal of the token whose request the current task serves.
pub(crate) fn holder() -> Option<Arc<Holder>> {
    SERVED.try_with(|current| current.borrow().as_ref().map(|served| served.holder.clone())).ok().flatten()
}

/// Completes when the token that the current task serves is revoked.
pub(crate) async fn closed() {
    poll_fn(poll_closed).await;
}

fn poll_closed(cx: &mut Context<'_>) -> Poll<()> {
    let polled = SERVED
        .try_with(|current| current.borrow_mut().as_mut().map(|served| served.closed.as_mut().poll(cx)));
    polled.ok().flatten().unwrap_or(Poll::Pending)
}
