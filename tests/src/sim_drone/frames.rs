//! Frames on a drone's socket.

use super::identity::Identity;
use futures::{SinkExt, StreamExt};
use holdfast_api::Offer;
use holdfast_api::drone::{BackendsDigest, ControllerHandshake, DroneHandshake, VersionInfo};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async_with_config};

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

pub(super) fn read<'a, T: serde::Deserialize<'a>>(text: &'a str) -> Result<T, SimError> {
    serde_json::from_str(text).map_err(|error| SimError::Protocol(format!("{text}: {error}")))
}

pub(super) fn write(message: &impl serde::Serialize) -> String {
    serde_json::to_string(message).expect("a message as JSON")
}

fn drone_socket(cluster: &str, pool: &str) -> String {
    format!("/ctrl/c/{cluster}/drone-socket?pool={pool}")
}

fn broken(error: impl ToString) -> SimError {
    SimError::Closed { code: None, reason: error.to_string() }
}

/// The drone's end of a socket. Dropping it breaks the connection without a word, as a crash does.
#[derive(Debug)]
pub struct Frames(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl Frames {
    /// Opens the socket of one controller.
    pub async fn open(controller_url: &str, cluster: &str, pool: &str) -> Result<Self, SimError> {
        Self::open_path(controller_url, &drone_socket(cluster, pool)).await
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
        // The library fills its read buffer with zeroes before each read, which costs much CPU with the default of 128 KiB.
        let config = WebSocketConfig::default().read_buffer_size(8 * 1024);
        let opened = connect_async_with_config(request, Some(config), false).await;
        Ok(Self(opened.map_err(|error| SimError::Connect(error.to_string()))?.0))
    }

    /// Opens a drone's socket and exchanges the handshakes.
    pub(super) async fn register(
        controller_url: &str,
        identity: &Identity,
        backends_digest: Option<BackendsDigest>,
        within: Duration,
    ) -> Result<(Self, ControllerHandshake), SimError> {
        let handshake = DroneHandshake {
            addresses: false,
            version: VersionInfo::current(),
            name: identity.name.clone(),
            incarnation: identity.incarnation.clone(),
            data_id: identity.incarnation.as_ref().map(|_| identity.disk.data_id.clone()),
            offer: Offer::default(),
            own_leases: identity.own_leases,
            backends_digest,
            parts: false,
            condition: None,
            exec: false,
            exec_options: false,
            reach: false,
        };
        let open = async {
            let path = drone_socket(&identity.cluster, &identity.pool);
            let mut frames = Self::open_with_token(controller_url, &path, &identity.token).await?;
            frames.send(write(&handshake)).await?;
            let answer: ControllerHandshake = read(&frames.text().await?)?;
            Ok::<_, SimError>((frames, answer))
        };
        tokio::time::timeout(within, open).await.map_err(|_| SimError::Timeout("handshake"))?
    }

    pub(super) fn set_nodelay(&self) -> Result<(), SimError> {
        self.0.get_ref().get_ref().set_nodelay(true).map_err(broken)
    }

    /// Sends a frame as it is.
    pub async fn send(&mut self, frame: impl Into<Message>) -> Result<(), SimError> {
        self.0.send(frame.into()).await.map_err(broken)
    }

    /// Sends text frames with one flush.
    pub(super) async fn send_all(&mut self, texts: Vec<String>) -> Result<(), SimError> {
        for text in texts {
            self.0.feed(Message::text(text)).await.map_err(broken)?;
        }
        self.0.flush().await.map_err(broken)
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
