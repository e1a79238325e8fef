//! Streams a request body to a backend. Each part is read when the backend has taken the previous one.

use crate::http::headers::remove_reserved;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::http::request::Parts;
use hyper::{Version, header};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep, timeout};

/// How long a client may pause while the rest of its body is discarded.
const DISCARD_SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the client sent nothing for {0:?}")]
    TooSlow(Duration),
    #[error("the client aborted the request: {0}")]
    Client(#[from] hyper::Error),
}

#[derive(Debug, Default)]
pub(crate) struct RequestBody {
    /// The client's body; `None` once it has ended or failed.
    incoming: Option<Incoming>,
    silence_max: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    /// Whether the rest of the body is read and discarded if the request is refused.
    discards: bool,
    /// Whether the client is waiting for `100 Continue`, which is sent when the body is first read.
    is_withheld: bool,
    /// Notified whenever a part is forwarded to the backend.
    progress: Option<Arc<Notify>>,
}

impl RequestBody {
    /// Wraps a client's body. If connections `are_scarce`, a refused request's body is not read to its end.
    pub(crate) fn new(head: &Parts, incoming: Incoming, silence_max: Duration, are_scarce: bool) -> Self {
        Self {
            incoming: Some(incoming),
            silence_max,
            timer: None,
            is_waiting: false,
            discards: head.version != Version::HTTP_2 && !are_scarce,
            is_withheld: head.headers.contains_key(header::EXPECT),
            progress: None,
        }
    }

    /// Returns a [`Notify`] that fires for each forwarded part, or `None` if there is no body.
    pub(crate) fn watch_progress(&mut self) -> Option<Arc<Notify>> {
        (!self.is_end_stream()).then(|| self.progress.get_or_insert_default().clone())
    }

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
        self.is_withheld = false;
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) else {
            ready!(self.poll_silence(cx));
            self.incoming = None;
            return Poll::Ready(Some(Err(BodyError::TooSlow(self.silence_max))));
        };
        self.is_waiting = false;
        if let Some(progress) = &self.progress {
            progress.notify_one();
        }
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            self.incoming = None;
        }
        Poll::Ready(frame.map(|frame| {
            let mut frame = frame?;
            // Remove reserved trailers too, since some backends merge trailers into the headers.
            if let Some(trailers) = frame.trailers_mut() {
                remove_reserved(trailers);
            }
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    /// Drains the rest of a refused upload for a while. Closing a connection with unread data resets it, so a
    /// client that is still sending would lose the response. HTTP/2 needs no drain.
    fn drop(&mut self) {
        if self.is_end_stream() || !self.discards || self.is_withheld {
            return;
        }
        let (Some(mut rest), Ok(runtime)) = (self.incoming.take(), Handle::try_current()) else { return };
        runtime.spawn(timeout(self.silence_max, async move {
            while let Ok(Some(Ok(_))) =
                timeout(DISCARD_SILENCE_MAX, poll_fn(|cx| Pin::new(&mut rest).poll_frame(cx))).await
            {
            }
        }));
    }
}
