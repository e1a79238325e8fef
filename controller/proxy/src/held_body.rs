//! The body of a response that waits for saves. The head waits for one, and an end that comes later waits for another.
//!
//! A client that knows the length takes the last byte for the end, so the last part of such a body is held with it.

use crate::response::Own;
use crate::saves::{Saves, Writer};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame, SizeHint};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::timeout;

/// A body of up to this many bytes is read before the head begins to wait, so that one save covers both.
const AHEAD_BYTES_MAX: u64 = 64 * 1024;
/// Most parts in which it may arrive.
const AHEAD_FRAMES_MAX: usize = 256;
/// How long it may take. The head of a stream is delayed by this much.
const AHEAD_WITHIN: Duration = Duration::from_millis(5);

/// Why a body is aborted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Aborted {
    #[error(transparent)]
    Backend(#[from] hyper::Error),
    #[error("the write may not be saved")]
    NotSaved,
}

/// See the module.
pub(crate) struct HeldBody<B> {
    body: B,
    has_ended: bool,
    /// Read from the backend, and not passed on yet.
    ahead: VecDeque<Frame<Bytes>>,
    ahead_bytes: u64,
    /// While this is set, nothing is passed on.
    last_save: Option<BoxFuture<'static, bool>>,
    saves: Arc<Saves>,
    writer: Arc<Writer>,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> HeldBody<B> {
    /// Returns when the head may be sent.
    pub(crate) async fn hold_head(body: B, saves: Arc<Saves>, writer: Arc<Writer>) -> Result<Self, Own> {
        let has_ended = body.is_end_stream();
        let mut held =
            Self { body, has_ended, ahead: VecDeque::new(), ahead_bytes: 0, last_save: None, saves, writer };
        if let Ok(Err(_)) = timeout(AHEAD_WITHIN, poll_fn(|cx| held.poll_small_body(cx))).await {
            return Err(Own::Interrupted);
        }
        let save = held.saves.clone().wait(held.writer.clone());
        if save.await { Ok(held) } else { Err(Own::NotSaved) }
    }

    fn poll_small_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        while !self.has_ended && self.ahead_bytes <= AHEAD_BYTES_MAX && self.ahead.len() < AHEAD_FRAMES_MAX {
            ready!(self.poll_ahead(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        self.has_ended = frame.as_ref().is_none_or(Frame::is_trailers) || self.body.is_end_stream();
        self.ahead_bytes += frame.as_ref().map_or(0, data_bytes);
        self.ahead.extend(frame);
        Poll::Ready(Ok(()))
    }

    /// As [`Body::poll_frame`].
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        if self.ahead.is_empty() && !self.has_ended {
            ready!(self.poll_ahead(cx))?;
            if self.has_ended {
                self.last_save = Some(Box::pin(self.saves.clone().wait(self.writer.clone())));
            }
        }
        if let Some(save) = &mut self.last_save {
            if !ready!(save.as_mut().poll(cx)) {
                self.last_save = Some(Box::pin(std::future::ready(false)));
                return Poll::Ready(Some(Err(Aborted::NotSaved)));
            }
            self.last_save = None;
        }
        let frame = self.ahead.pop_front();
        self.ahead_bytes -= frame.as_ref().map_or(0, data_bytes);
        Poll::Ready(frame.map(Ok))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.has_ended && self.ahead.is_empty() && self.last_save.is_none()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let length = self.body.size_hint().exact().map(|left| left + self.ahead_bytes);
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

fn data_bytes(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}
