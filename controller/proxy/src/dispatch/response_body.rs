//! Streams response bodies to clients. Each part is read only when the client has taken the previous one.

use crate::backend::Connection;
use crate::dispatch::access_log::Record;
use crate::http::cookie;
use crate::http::headers::ERROR;
use crate::routing::slots::InUse;
use crate::saves::held_body::{Aborted, HeldBody};
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The body of a response, with the log record that is written at its end.
pub(crate) struct ResponseBody<C> {
    content: Content,
    record: Record,
    /// A guard that counts the request as active on its connection.
    _counted: C,
}

pub(crate) enum Content {
    Own(Option<Bytes>),
    Backend(BackendBody),
    Held(Box<HeldBody<BackendBody>>),
}

impl Content {
    pub(crate) fn own(text: impl Into<Bytes>) -> Self {
        Self::Own(Some(text.into()).filter(|text| !text.is_empty()))
    }
}

#[derive(Debug)]
pub(crate) struct BackendBody {
    incoming: Incoming,
    /// A read error, returned on the next poll so that hyper first sends what it has buffered.
    error: Option<hyper::Error>,
    /// The backend connection to return to the pool at the end of the body, if it is reusable.
    connection: Option<Connection>,
    backend: InUse,
}

impl BackendBody {
    pub(crate) fn new(incoming: Incoming, connection: Option<Connection>, backend: InUse) -> Self {
        let mut body = Self { incoming, error: None, connection, backend };
        if body.incoming.is_end_stream() {
            body.return_connection();
        }
        body
    }

    /// Returns the connection to the pool when the body ends, without waiting for a save. A connection
    /// dropped earlier is closed, which tells the backend that nobody is reading.
    fn return_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.backend.return_connection(connection);
        }
    }
}

impl Body for BackendBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        match ready!(Pin::new(&mut self.incoming).poll_frame(cx)).transpose() {
            Ok(mut frame) => {
                if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                    cookie::protect(trailers);
                    trailers.remove(ERROR);
                }
                if frame.as_ref().is_none_or(Frame::is_trailers) || self.incoming.is_end_stream() {
                    self.return_connection();
                }
                Poll::Ready(frame.map(Ok))
            }
            Err(error) => {
                self.error = Some(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl<C> ResponseBody<C> {
    pub(crate) fn new(content: Content, record: Record, counted: C) -> Self {
        Self { content, record, _counted: counted }
    }

    /// Returns whether the body has an unknown length and is held back until the backend's files are saved.
    pub(crate) fn is_held_stream(&self) -> bool {
        matches!(&self.content, Content::Held(body) if body.size_hint().exact().is_none())
    }
}

impl<C: Unpin> Body for ResponseBody<C> {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let frame = match &mut self.content {
            Content::Own(text) => text.take().map(|text| Ok(Frame::data(text))),
            Content::Backend(body) => ready!(Pin::new(body).poll_frame(cx).map_err(Aborted::Backend)),
            Content::Held(body) => ready!(body.poll_frame(cx)),
        };
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            self.record.add_bytes(data.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Own(text) => text.is_none(),
            Content::Backend(body) => body.is_end_stream(),
            Content::Held(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Own(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Content::Backend(body) => body.size_hint(),
            Content::Held(body) => body.size_hint(),
        }
    }
}
