//! Frames on a drone's socket.

use futures::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

/// What can go wrong between a simulated drone and a controller.
#[derive(Debug, thiserror::Error)]
pub enum SimError {
    /// No connection, or the upgrade was refused.
    #[error("can't open the drone socket: {0}")]
    Connect(String),
    /// The session is over.
    #[error("the session was closed with {code:?}: {reason}")]
    Closed {
        /// The controller's close code, if it sent one.
        code: Option<u16>,
        /// Its reason.
        reason: String,
    },
    /// Nothing fitting came in time.
    #[error("no {0} came in time")]
    Timeout(&'static str),
    /// The controller sent something that is not a message.
    #[error("not a message: {0}")]
    Protocol(String),
}

/// The drone's end of a socket. Dropping it breaks the connection without a word, as a crash does.
#[derive(Debug)]
pub struct Frames(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl Frames {
    /// Opens the socket of one controller.
    pub async fn open(controller_url: &str, cluster: &str, pool: &str) -> Result<Self, SimError> {
        Self::open_path(controller_url, &format!("/ctrl/c/{cluster}/drone-socket?pool={pool}")).await
    }

    /// Opens a socket of another kind.
    pub async fn open_path(controller_url: &str, path: &str) -> Result<Self, SimError> {
        Self::open_with_token(controller_url, path, "").await
    }

    /// Opens a socket of any kind with an access token. An empty token is left out.
    pub async fn open_with_token(controller_url: &str, path: &str, token: &str) -> Result<Self, SimError> {
        let base = controller_url.trim_end_matches('/').replacen("http", "ws", 1);
        let url = format!("{base}{path}");
        let mut request = url.into_client_request().map_err(|error| SimError::Connect(error.to_string()))?;
        if !token.is_empty() {
            request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        let (socket, _) =
            connect_async(request).await.map_err(|error| SimError::Connect(error.to_string()))?;
        Ok(Self(socket))
    }

    /// Sends a frame as it is.
    pub async fn send(&mut self, frame: impl Into<Message>) -> Result<(), SimError> {
        let sent = self.0.send(frame.into()).await;
        sent.map_err(|error| SimError::Closed { code: None, reason: error.to_string() })
    }

    /// The next frame that is no close frame. Nothing is lost if the caller stops waiting.
    pub async fn next(&mut self) -> Result<Message, SimError> {
        let closed = |code, reason: String| Err(SimError::Closed { code, reason });
        match self.0.next().await {
            Some(Ok(Message::Close(Some(close)))) => {
                closed(Some(close.code.into()), close.reason.to_string())
            }
            Some(Ok(Message::Close(None))) | None => closed(None, "the connection ended".into()),
            Some(Ok(frame)) => Ok(frame),
            Some(Err(error)) => closed(None, error.to_string()),
        }
    }

    /// The text of the next text frame, as [`Self::next`].
    pub async fn text(&mut self) -> Result<String, SimError> {
        loop {
            if let Message::Text(text) = self.next().await? {
                return Ok(text.to_string());
            }
        }
    }
}
