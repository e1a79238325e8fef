//! A conversation in which the other side asks and the controller answers, as with proxies and DNS servers.
//!
//! Plane's programs know one URL only. So a session ends only when this controller stops: what can't be answered without a
//! leader is answered once there is one.
//!
//! Proxies send user input, such as tokens from URLs. So, as in Plane, an unreadable message is ignored and
//! does not end the session that serves everyone else. Its content is never logged.

use super::Outbox;
use super::end::End;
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

/// How often the other side is pinged. Plane's programs log a line for each ping.
const PING_EVERY: Duration = Duration::from_secs(30);
/// The other side is gone if it sends nothing for so long, not even the answer to a ping.
const SILENCE_MAX: Duration = Duration::from_secs(75);

/// What a controller does for one client.
pub trait Service: Send {
    type Request: DeserializeOwned;
    type Answer: Serialize;

    /// Begins what a message asks for. It must not wait.
    fn begin(&mut self, request: Self::Request) -> Result<(), End>;

    /// Waits for the next message to the client. Nothing is lost if the future is dropped.
    fn next(&mut self) -> impl Future<Output = Result<Self::Answer, End>> + Send;
}

/// Serves until the conversation ends.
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
        // While the other side does not take its answers, nothing more is begun for it.
        let may_begin = !outbox.is_busy();
        let turn = tokio::select! {
            // Answers come before further requests, so what waits here stays bounded.
            biased;
            () = app.stopping.cancelled() => return End::go_elsewhere("this controller is stopping"),
            _ = ping.tick() => {
                if heard.elapsed() > SILENCE_MAX {
                    return End::Gone;
                }
                outbox.push(Message::Ping(Vec::new().into()))
            }
            room = outbox.room(), if !outbox.is_empty() => room,
            answer = service.next(), if may_begin => answer.and_then(|answer| send(&mut outbox, &answer)),
            frame = stream.next(), if may_begin => {
                heard = Instant::now();
                match read::<S::Request>(frame) {
                    Ok(Some(request)) => service.begin(request),
                    Ok(None) => Ok(()),
                    Err(Unread::Ended) => return End::Gone,
                    Err(Unread::Garbled(why)) => {
                        ignored += 1;
                        if ignored.is_power_of_two() {
                            tracing::warn!(ignored, why, "messages that can't be read are ignored");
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

fn send(outbox: &mut Outbox, answer: &impl Serialize) -> Result<(), End> {
    let text = serde_json::to_string(answer).map_err(End::go_elsewhere)?;
    outbox.push(Message::Text(text.into()))
}

/// Why a frame is no request.
#[derive(Debug, PartialEq, Eq)]
enum Unread {
    Ended,
    /// For the log, without anything of the message.
    Garbled(String),
}

/// `None`: a ping or its answer.
fn read<R: DeserializeOwned>(frame: Option<Result<Message, axum::Error>>) -> Result<Option<R>, Unread> {
    match frame {
        None | Some(Err(_) | Ok(Message::Close(_))) => Err(Unread::Ended),
        Some(Ok(Message::Ping(_) | Message::Pong(_))) => Ok(None),
        Some(Ok(Message::Binary(_))) => Err(Unread::Garbled("a binary frame".to_owned())),
        Some(Ok(Message::Text(text))) => {
            message::read(&text).map(Some).map_err(|garbled| Unread::Garbled(garbled.to_string()))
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
        assert!(matches!(read(Message::text("{")), Err(Unread::Garbled(_))));
        assert!(matches!(read(Message::Binary(vec![1].into())), Err(Unread::Garbled(_))));
        assert_eq!(read(Message::Ping(Vec::new().into())), Ok(None));
        assert_eq!(read(Message::Close(None)), Err(Unread::Ended));
        assert!(matches!(
            read(Message::text(r#"{"KeepAlive":"b"}"#)),
            Ok(Some(MessageFromProxy::KeepAlive(_)))
        ));
    }
}
