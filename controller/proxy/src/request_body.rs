//! The body of a request on its way to a backend. Each part is read when the backend has taken the one before.

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

/// Why the body of a request has no end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the client sent nothing for {0:?}")]
    TooSlow(Duration),
    #[error("the client aborted the request: {0}")]
    Client(#[from] hyper::Error),
}

/// The body of a request. Trailers are dropped, since a backend could take them for headers.
#[derive(Debug)]
pub(crate) struct RequestBody {
    /// None for the repetition of a request that had no body.
    incoming: Option<Incoming>,
    /// How long the client may send nothing.
    silence_max: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    /// Notified when the backend takes a part.
    progress: Option<Arc<Notify>>,
}

impl RequestBody {
    pub(crate) fn new(incoming: Option<Incoming>, silence_max: Duration) -> Self {
        Self { incoming, silence_max, timer: None, is_waiting: false, progress: None }
    }

    /// Returns what is notified of each part that is passed on; `None` if there is no body.
    pub(crate) fn watch_progress(&mut self) -> Option<Arc<Notify>> {
        (!self.is_end_stream()).then(|| self.progress.get_or_insert_default().clone())
    }

    /// Completes when the client has been silent for too long.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let silence_max = self.silence_max;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(silence_max)));
        if !self.is_waiting {
            self.is_waiting = true;
            timer.as_mut().reset(Instant::now() + silence_max);
        }
        timer.as_mut().poll(cx)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) else {
            ready!(self.poll_silence(cx));
            return Poll::Ready(Some(Err(BodyError::TooSlow(self.silence_max))));
        };
        self.is_waiting = false;
        if let Some(progress) = &self.progress {
            progress.notify_one();
        }
        Poll::Ready(match frame {
            Some(Ok(frame)) if frame.is_data() => Some(Ok(frame)),
            Some(Err(error)) => Some(Err(error.into())),
            Some(Ok(_)) | None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}
