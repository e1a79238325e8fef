//! Response bodies on their way to clients. They are never held as a whole: each part is read when the other side has taken the
//! one before.

use crate::access_log::Record;
use crate::backend::{Connection, InUse};
use crate::cookie;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The body of a response, with the log record that is written at its end.
#[derive(Debug)]
pub(crate) struct ResponseBody<C> {
    content: Content,
    record: Record,
    /// Counts the request on its connection, until this is dropped.
    _counted: C,
}

/// What a response holds.
#[derive(Debug)]
pub(crate) enum Content {
    Own(Option<Bytes>),
    Backend(BackendBody),
}

impl Content {
    /// A text of the proxy's own.
    pub(crate) fn own(text: impl Into<Bytes>) -> Self {
        Self::Own(Some(text.into()).filter(|text| !text.is_empty()))
    }
}

/// A body that comes from a backend.
#[derive(Debug)]
pub(crate) struct BackendBody {
    incoming: Incoming,
    has_ended: bool,
    /// Reported one poll late: at an error the HTTP library drops what it has not sent yet, even the head.
    error: Option<hyper::Error>,
    /// Returned to the backend at the end of the body, if it can take another request.
    connection: Option<Connection>,
    backend: InUse,
}

impl BackendBody {
    pub(crate) fn new(incoming: Incoming, connection: Option<Connection>, backend: InUse) -> Self {
        Self { incoming, has_ended: false, error: None, connection, backend }
    }
}

impl Drop for BackendBody {
    fn drop(&mut self) {
        // Otherwise the connection is closed, which tells the backend that no one reads the rest.
        if (self.has_ended || self.incoming.is_end_stream())
            && let Some(connection) = self.connection.take()
        {
            self.backend.return_connection(connection);
        }
    }
}

impl<C> ResponseBody<C> {
    pub(crate) fn new(content: Content, record: Record, counted: C) -> Self {
        Self { content, record, _counted: counted }
    }
}

impl<C: Unpin> Body for ResponseBody<C> {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = match &mut self.content {
            Content::Own(text) => text.take().map(|text| Ok(Frame::data(text))),
            Content::Backend(body) => {
                if let Some(error) = body.error.take() {
                    return Poll::Ready(Some(Err(error)));
                }
                match ready!(Pin::new(&mut body.incoming).poll_frame(cx)).transpose() {
                    Ok(mut frame) => {
                        if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                            cookie::protect(trailers);
                        }
                        body.has_ended = frame.as_ref().is_none_or(Frame::is_trailers);
                        frame.map(Ok)
                    }
                    Err(error) => {
                        body.error = Some(error);
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                }
            }
        };
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            self.record.add_bytes(data.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Own(text) => text.is_none(),
            Content::Backend(body) => body.incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Own(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Content::Backend(body) => body.incoming.size_hint(),
        }
    }
}
