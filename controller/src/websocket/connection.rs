//! An open WebSocket: its writer, and how it is closed.

use super::end::End;
use axum::extract::ws::{CloseFrame, Message, WebSocket};
use futures::stream::{SplitSink, SplitStream};
use futures::{FutureExt, SinkExt, StreamExt};
use holdfast_types::text::truncated;
use serde::Serialize;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// Capacity of the channel to the writer. Further messages wait in the outbox.
const OUT_QUEUE_MAX: usize = 128;
/// Timeout for flushing queued messages when the connection is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest reason in a close frame, in bytes (a control frame holds 125, two of them for the code).
const CLOSE_REASON_BYTES_MAX: usize = 123;

pub struct Connection {
    pub stream: SplitStream<WebSocket>,
    /// The channel to the writer task. A close frame ends that task.
    pub out: mpsc::Sender<Message>,
    writer: JoinHandle<()>,
}

impl Connection {
    pub fn open(tasks: &TaskTracker, socket: WebSocket) -> Self {
        let (sink, stream) = socket.split();
        let (out, queue) = mpsc::channel(OUT_QUEUE_MAX);
        Self { stream, out, writer: tasks.spawn(write(sink, queue)) }
    }

    /// Flushes the queued messages, and sends a close frame if `end` has a reason.
    pub async fn close(self, end: &End) {
        let Self { mut stream, out, mut writer } = self;
        let told = if let End::Close { code, reason } = end {
            let reason = truncated(reason, CLOSE_REASON_BYTES_MAX);
            let frame = Message::Close(Some(CloseFrame { code: *code, reason: reason.into() }));
            // Give up if the channel stays full, which means that the peer is not reading.
            out.send_timeout(frame, SEND_TIMEOUT).await.is_ok()
        } else {
            false
        };
        drop(out);
        if tokio::time::timeout(SEND_TIMEOUT, &mut writer).await.is_err() {
            writer.abort();
        }
        if told {
            // Drain unread frames, or closing would reset the connection and could lose the close reason.
            let rest = async { while let Some(Ok(_)) = stream.next().await {} };
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, rest).await;
        }
    }
}

/// Writes queued messages until the queue closes, a close frame is sent, or the connection breaks.
///
/// There is no timeout, since the kernel breaks a stalled connection ([`crate::server::listener`]).
async fn write(mut sink: SplitSink<WebSocket, Message>, mut queue: mpsc::Receiver<Message>) {
    while let Some(message) = queue.recv().await {
        let mut next = Some(message);
        let mut closing = false;
        // Write all queued messages before a single flush.
        while let Some(message) = next.take() {
            closing = matches!(message, Message::Close(_));
            if sink.feed(message).await.is_err() {
                return;
            }
            if !closing {
                next = queue.try_recv().ok();
            }
        }
        // Try the flush without a waker first. tungstenite keeps a flush's waker and also wakes it for
        // incoming frames, which would needlessly wake another thread.
        let flushed = match sink.flush().now_or_never() {
            Some(flushed) => flushed,
            None => sink.flush().await,
        };
        if flushed.is_err() || closing {
            break;
        }
    }
    let _ = tokio::time::timeout(SEND_TIMEOUT, sink.close()).await;
}

pub fn json_frame(message: &impl Serialize) -> Result<Message, End> {
    serde_json::to_string(message).map(Message::text).map_err(End::try_other_controller)
}
