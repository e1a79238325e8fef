//! A drone's or proxy's WebSocket to a controller: connecting, the handshake, and frames with timeouts.

use crate::discovery::Discovery;
use crate::flow_control::{PADDING_BYTES, PADDING_HEADER, Silence, SilenceLimit};
use futures::{Sink, SinkExt, Stream, StreamExt};
use holdfast_api::drone::ControllerHandshake;
use holdfast_api::{ApiError, message};
use holdfast_tls::explain;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{StatusCode, Url};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::http::HeaderValue;
use tokio_tungstenite::tungstenite::http::header::AUTHORIZATION;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Utf8Bytes};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};
use tracing::{error, warn};

pub use tokio_tungstenite::tungstenite::Message;

/// Longest wait for a connection: TCP, TLS and the upgrade take three round trips of up to 500 ms.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Longest wait for the controller's handshake. A follower needs several round trips to register a drone.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The socket is closed after this long without incoming bytes. Callers must ping more often than this.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The kernel closes the socket if the controller acknowledges no sent bytes for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the read buffer. It is small because tungstenite zeroes it before each read.
const READ_BUFFER_BYTES: usize = 8 * 1024;
const REASON_CHARS_MAX: usize = 512;

pub type Socket = WebSocketStream<holdfast_tls::Stream<SilenceLimit>>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("no handshake: {0}")]
    Handshake(String),
    #[error("nothing was received for {READ_TIMEOUT:?}")]
    Silent,
    #[error("nothing could be sent for {SEND_TIMEOUT:?}")]
    Stuck,
    #[error("closed with code {code}: {reason}")]
    Closed {
        /// The close code; 0 if the controller gave none.
        code: u16,
        reason: String,
    },
    #[error("{0}")]
    Broken(#[source] tungstenite::Error),
}

impl From<tungstenite::Error> for SocketError {
    fn from(error: tungstenite::Error) -> Self {
        match &error {
            tungstenite::Error::Io(io) if io.get_ref().is_some_and(|cause| cause.is::<Silence>()) => {
                Self::Silent
            }
            tungstenite::Error::Io(io) if io.kind() == std::io::ErrorKind::TimedOut => Self::Stuck,
            _ => Self::Broken(error),
        }
    }
}

fn closed(frame: Option<CloseFrame>) -> SocketError {
    match frame {
        Some(frame) => SocketError::Closed { code: frame.code.into(), reason: frame.reason.to_string() },
        None => SocketError::Closed { code: 0, reason: "without a reason".to_owned() },
    }
}

/// The endpoint and limits of the socket to open.
#[derive(Debug, Clone, Copy)]
pub struct Purpose<'a> {
    pub cluster: &'a str,
    /// The last part of the path, such as `proxy-socket`, with its query.
    pub socket: &'a str,
    pub message_bytes_max: usize,
    /// Whether to fail before the handshake if the network path drops large packets.
    pub needs_large_packets: bool,
}

impl Purpose<'_> {
    fn url(&self, controller: &str) -> String {
        let cluster = percent_encoded(self.cluster);
        // Turn `http` into `ws`, and `https` into `wss`.
        format!("{}/ctrl/c/{cluster}/{}", controller.replacen("http", "ws", 1), self.socket)
    }
}

pub fn percent_encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');
    utf8_percent_encode(text, ESCAPED).to_string()
}

impl Discovery {
    pub async fn open_socket(
        &self,
        controller: &str,
        purpose: Purpose<'_>,
        handshake: &impl Serialize,
    ) -> Result<(Socket, ControllerHandshake), SocketError> {
        let mut socket = match timeout(CONNECT_TIMEOUT, self.connect(controller, purpose)).await {
            Ok(connected) => connected.map_err(|error| SocketError::Connect(error.to_string()))?,
            Err(_) => return Err(SocketError::Connect(format!("no response within {CONNECT_TIMEOUT:?}"))),
        };
        let exchange = async {
            send(&mut socket, frame(handshake)).await?;
            receive(&mut socket).await
        };
        let answer = match timeout(HANDSHAKE_TIMEOUT, exchange).await {
            Ok(Ok(answer)) => answer,
            // Pass the close frame on, because its code says why the controller refused the program.
            Ok(Err(closed @ SocketError::Closed { code: 1.., .. })) => return Err(closed),
            Ok(Err(error)) => return Err(SocketError::Handshake(error.to_string())),
            Err(_) => return Err(SocketError::Handshake(format!("none within {HANDSHAKE_TIMEOUT:?}"))),
        };
        match message::read(answer.as_str()) {
            Ok(answer) => Ok((socket, answer)),
            Err(error) => Err(SocketError::Handshake(error.to_string())),
        }
    }

    async fn connect(&self, controller: &str, purpose: Purpose<'_>) -> Result<Socket, BoxError> {
        let url = Url::parse(controller)?;
        let host = url.host_str().unwrap_or_default();
        let address = format!("{host}:{}", url.port_or_known_default().unwrap_or_default());
        let socket = holdfast_resolver::connect(&address).await?;
        socket.set_nodelay(true)?;
        socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
        let socket = SilenceLimit::new(socket, READ_TIMEOUT);
        let stream = match url.scheme() {
            // Strip the brackets from an IPv6 address, since certificates have none.
            "https" => self.tls.connect(host.trim_matches(['[', ']']), socket).await,
            _ => Ok(holdfast_tls::Stream::Plain(socket)),
        };
        let stream = stream.map_err(|error| explain(&error).unwrap_or_else(|| error.to_string()))?;
        let mut request = purpose.url(controller).into_client_request()?;
        if let Some(token) = self.members.list().token(controller) {
            let mut value = HeaderValue::try_from(format!("Bearer {}", token.secret()))?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        if purpose.needs_large_packets {
            let padding = HeaderValue::try_from("x".repeat(PADDING_BYTES))?;
            request.headers_mut().insert(PADDING_HEADER, padding);
        }
        let mut config = WebSocketConfig::default();
        config.max_message_size = Some(purpose.message_bytes_max);
        config.max_frame_size = Some(purpose.message_bytes_max);
        config.read_buffer_size = READ_BUFFER_BYTES;
        match client_async_with_config(request, stream, Some(config)).await {
            Ok((socket, _)) => Ok(socket),
            Err(tungstenite::Error::Http(response))
                if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) =>
            {
                let body = response.body().as_deref().unwrap_or_default();
                Err(self.report_refusal(controller, purpose, response.status(), body).into())
            }
            Err(error) => Err(explain(&error).unwrap_or_else(|| error.to_string()).into()),
        }
    }

    /// Logs that a controller refuses this program, and returns the reason. The refusal is not fatal: the
    /// program may still have backends or connections, and a `--forward-auth` service may accept it later.
    fn report_refusal(
        &self,
        controller: &str,
        purpose: Purpose<'_>,
        status: StatusCode,
        body: &[u8],
    ) -> String {
        // `body` is empty if it did not arrive together with the response head.
        let reason = refusal_text(status, body);
        if self.complaints.lock().is_due(controller, &reason, Instant::now()) {
            let refused = match self.members.list().token(controller) {
                Some(_) => "this program with the access token from --token-file, HOLDFAST_TOKEN or its URL",
                None => "this program, which has no access token",
            };
            let role = if purpose.socket.starts_with("drone") { "drone --drone DRONE_NAME" } else { "proxy" };
            error!(
                controller,
                "the controller refuses {refused} ({reason}). If the token is the cause, run `holdfast tokens create NAME \
                 --role {role} > FILE` and restart with `--token-file FILE`"
            );
        }
        reason
    }
}

/// Formats a refusal's status, with the error message from `body` if there is one.
pub(super) fn refusal_text(status: StatusCode, body: &[u8]) -> String {
    match serde_json::from_slice::<ApiError>(body) {
        Ok(error) => format!("HTTP {status}: {:.REASON_CHARS_MAX$}", error.message),
        Err(_) => format!("HTTP {status}"),
    }
}

/// Serialises `message` into a text frame. Returns `None` on failure, which the API's types never cause.
pub fn frame(message: &impl Serialize) -> Option<Message> {
    match serde_json::to_string(message) {
        Ok(text) => Some(Message::text(text)),
        Err(error) => {
            warn!("failed to serialize a message to JSON: {error}");
            None
        }
    }
}

pub async fn send(
    sink: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
    frames: impl IntoIterator<Item = Message>,
) -> Result<(), SocketError> {
    for frame in frames {
        sink.feed(frame).await?;
    }
    Ok(sink.flush().await?)
}

/// Waits for the next text frame, skipping all others.
pub async fn receive(
    stream: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin),
) -> Result<Utf8Bytes, SocketError> {
    loop {
        if let Message::Text(text) = receive_frame(stream).await? {
            return Ok(text);
        }
    }
}

/// Waits for the next frame. A close frame is an error.
pub async fn receive_frame(
    stream: &mut (impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin),
) -> Result<Message, SocketError> {
    match stream.next().await.transpose()? {
        Some(Message::Close(frame)) => Err(closed(frame)),
        Some(frame) => Ok(frame),
        None => {
            Err(SocketError::Closed { code: 0, reason: "the controller closed the connection".to_owned() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_url_holds_cluster_and_query() {
        let purpose = Purpose {
            cluster: "[::1]:80",
            socket: "drone-socket?pool=gpu",
            message_bytes_max: 1,
            needs_large_packets: false,
        };
        assert_eq!(purpose.url("http://h:1"), "ws://h:1/ctrl/c/%5B::1%5D:80/drone-socket?pool=gpu");
        assert_eq!(purpose.url("https://http/b"), "wss://http/b/ctrl/c/%5B::1%5D:80/drone-socket?pool=gpu");
    }

    #[test]
    fn a_text_becomes_one_part_of_a_url() {
        assert_eq!(percent_encoded("GPU 2/ü&x"), "GPU%202%2F%C3%BC%26x");
        assert_eq!(percent_encoded("a-b.c_~:80"), "a-b.c_~:80");
    }
}
