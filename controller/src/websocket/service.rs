//! A request-response loop over a WebSocket, for proxies and DNS servers.
//!
//! Plane's clients cannot switch controllers, so a session stays open even while the cluster is unavailable.
//!
//! Proxies send user input, such as tokens from URLs. So, as in Plane, an unreadable message is ignored and
//! does not end the session that serves everyone else. Its content is never logged.

use super::end::End;
use super::{Outbox, json_frame};
use crate::app::App;
use axum::extract::ws::{Message, WebSocket};
use futures::StreamExt;
use futures::stream::SplitStream;
use holdfast_api::message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

/// How often the peer is pinged. Plane's programs log a line for each ping.
const PING_EVERY: Duration = Duration::from_secs(30);
/// A peer that sends nothing for this long, not even a pong, counts as gone.
const SILENCE_MAX: Duration = Duration::from_secs(75);

/// The handler of one client's requests.
pub trait Service: Send {
    type Request: DeserializeOwned;
    type Answer: Serialize;

    /// Starts handling `request`, without blocking.
    fn begin(&mut self, request: Self::Request) -> Result<(), End>;

    /// Waits for the next message to the client. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = Result<Self::Answer, End>> + Send;
}

pub async fn run<S: Service>(
    app: &App,
    mut service: S,
    stream: &mut SplitStream<WebSocket>,
    out: mpsc::Sender<Message>,
) -> End {
    let mut outbox = Outbox::new(out);
    let mut heard = Instant::now();
    let mut ignored = 0_u64;
    let mut ping = tokio::time::interval_at(tokio::time::Instant::now() + PING_EVERY, PING_EVERY);
    ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Apply backpressure while the peer is not reading its responses.
        let may_begin = !outbox.is_busy();
        let turn = tokio::select! {
            // Send responses before reading more requests, so that the queues stay bounded.
            biased;
            () = app.stopping.cancelled() => return End::try_other_controller("this controller is stopping"),
            _ = ping.tick() => {
                if heard.elapsed() > SILENCE_MAX {
                    return End::Gone;
                }
                outbox.push(Message::Ping(Vec::new().into()))
            }
            room = outbox.room(), if !outbox.is_empty() => room,
            answer = service.next(), if may_begin => {
                answer.and_then(|answer| outbox.push(json_frame(&answer)?))
            }
            frame = stream.next(), if may_begin => {
                heard = Instant::now();
                match read::<S::Request>(frame) {
                    Ok(Some(request)) => service.begin(request),
                    Ok(None) => Ok(()),
                    Err(FrameError::Ended) => return End::Gone,
                    Err(FrameError::Garbled(why)) => {
                        ignored += 1;
                        if ignored.is_power_of_two() {
                            tracing::warn!(ignored, why, "ignoring unparsable WebSocket messages");
                        }
                        Ok(())
                    }
                }
            }
        };
        if let Err(end) = turn.and_then(|()| outbox.flush()) {
            return end;
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum FrameError {
    Ended,
    /// An unparsable frame. The text is for the log, and quotes none of the frame.
    Garbled(String),
}

/// Parses a frame as a request. Returns `None` for a ping or pong.
fn read<R: DeserializeOwned>(frame: Option<Result<Message, axum::Error>>) -> Result<Option<R>, FrameError> {
    match frame {
        None | Some(Err(_) | Ok(Message::Close(_))) => Err(FrameError::Ended),
        Some(Ok(Message::Ping(_) | Message::Pong(_))) => Ok(None),
        Some(Ok(Message::Binary(_))) => Err(FrameError::Garbled("a binary frame".to_owned())),
        Some(Ok(Message::Text(text))) => {
            message::read(&text).map(Some).map_err(|garbled| FrameError::Garbled(garbled.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::proxy::MessageFromProxy;

    #[test]
    fn only_text_frames_are_read() {
        let read = |message| read::<MessageFromProxy>(Some(Ok(message)));
        assert!(matches!(read(Message::text("{")), Err(FrameError::Garbled(_))));
        assert!(matches!(read(Message::Binary(vec![1].into())), Err(FrameError::Garbled(_))));
        assert_eq!(read(Message::Ping(Vec::new().into())), Ok(None));
        assert_eq!(read(Message::Close(None)), Err(FrameError::Ended));
        assert!(matches!(
            read(Message::text(r#"{"KeepAlive":"b"}"#)),
            Ok(Some(MessageFromProxy::KeepAlive(_)))
        ));
    }
}
