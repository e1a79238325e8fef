//! The body of a response that waits for saves. Its head, each piece, the trailers and the end all pass
//! through a [`Gate`], since any of them may tell the client that a write has succeeded.

use crate::http::response::ProxyError;
use crate::saves::NotSaved;
use crate::saves::gate::{ASSURED_BYTES, Gate};
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};

/// How long a response head waits for the body, so that one file save covers both if the body is small.
const SMALL_BODY_WITHIN: Duration = Duration::from_millis(5);
/// Minimum time between saves for a stream of small pieces, such as a language model's tokens. Even a save
/// without changes takes a round trip to the drone and a scan of the files.
const TRICKLE_PAUSE: Duration = Duration::from_millis(50);

/// When a response body requests the file save that releases its buffered pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Delay each save so that it covers more of the body. The first waits up to [`SMALL_BODY_WITHIN`] for
    /// the body, and a stream of small chunks requests at most one save per [`TRICKLE_PAUSE`].
    Batched,
    /// Request each save at once, since under `save: always` a delay would also slow down read-only requests.
    /// Only if the body's length is known, the first save waits up to [`SMALL_BODY_WITHIN`] for the body.
    Prompt,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Aborted {
    #[error(transparent)]
    Backend(#[from] hyper::Error),
    #[error(transparent)]
    NotSaved(#[from] NotSaved),
}

/// The result of one poll of the backend's body.
pub(crate) type Piece = Option<Result<Frame<Bytes>, hyper::Error>>;

pub(crate) struct HeldBody<B> {
    body: B,
    has_ended: bool,
    gate: Gate<Piece>,
    held_bytes: u64,
    pace: Pace,
    /// The [`TRICKLE_PAUSE`] timer, started when the body last requested a save.
    pause: Option<Pin<Box<Sleep>>>,
    /// An error that is returned on the next poll, so that hyper first sends what it has buffered.
    aborted: Option<Aborted>,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> HeldBody<B> {
    /// Wraps `body`, and waits for the save that allows the response head to be sent.
    pub(crate) async fn hold_head(body: B, gate: Gate<Piece>, pace: Pace) -> Result<Self, ProxyError> {
        let has_ended = body.is_end_stream();
        let awaits_body = pace == Pace::Batched || body.size_hint().exact().is_some();
        let mut held = Self { body, has_ended, gate, held_bytes: 0, pace, pause: None, aborted: None };
        let small_body = poll_fn(|cx| match held.poll_small_body(cx) {
            Poll::Pending if !awaits_body => Poll::Ready(Ok(())),
            polled => polled,
        });
        if let Ok(Err(_)) = timeout(SMALL_BODY_WITHIN, small_body).await {
            return Err(ProxyError::Interrupted);
        }
        held.gate.cover();
        poll_fn(|cx| {
            held.read_ahead(cx);
            held.gate.poll_save(cx)
        })
        .await?;
        Ok(held)
    }

    fn poll_small_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        while !self.has_ended && self.held_bytes <= ASSURED_BYTES as u64 && self.gate.has_room() {
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
            self.hold(frame.map(Ok));
        }
        Poll::Ready(Ok(()))
    }

    /// Buffers the backend's available frames while there is room, and requests a file save to release them.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        while !self.has_ended
            && self.gate.has_room()
            && let Poll::Ready(piece) = Pin::new(&mut self.body).poll_frame(cx)
        {
            self.hold(piece);
        }
        if self.gate.uncovered_bytes() == 0 {
            return;
        }
        let is_trickle = !self.has_ended && self.gate.uncovered_bytes() < ASSURED_BYTES;
        if !is_trickle || self.pause.as_mut().is_none_or(|pause| pause.as_mut().poll(cx).is_ready()) {
            self.gate.cover();
            self.pause = (self.pace == Pace::Batched).then(|| Box::pin(sleep(TRICKLE_PAUSE)));
        }
    }

    fn hold(&mut self, piece: Piece) {
        let bytes = data_bytes(&piece);
        self.has_ended = !matches!(&piece, Some(Ok(frame)) if frame.is_data()) || self.body.is_end_stream();
        self.held_bytes += bytes as u64;
        // Copy the data, or each small piece would keep a whole read buffer alive.
        let copy = |frame: Frame<Bytes>| frame.map_data(|data| Bytes::copy_from_slice(&data));
        self.gate.push(piece.map(|frame| frame.map(copy)), bytes);
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        if let Some(aborted) = &mut self.aborted {
            return Poll::Ready(Some(Err(std::mem::replace(aborted, NotSaved.into()))));
        }
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        self.read_ahead(cx);
        self.aborted = Some(match ready!(self.gate.poll_next(cx)) {
            Ok(piece) => {
                self.held_bytes -= data_bytes(&piece) as u64;
                match piece.transpose() {
                    Ok(frame) => return Poll::Ready(frame.map(Ok)),
                    Err(error) => error.into(),
                }
            }
            Err(not_saved) => not_saved.into(),
        });
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.has_ended && self.gate.is_empty() && self.aborted.is_none()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let length = self.body.size_hint().exact().map(|left| left + self.held_bytes);
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

fn data_bytes(piece: &Piece) -> usize {
    piece.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()).map_or(0, Bytes::len)
}
