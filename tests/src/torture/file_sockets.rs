//! WebSocket clients of the keys with `save: always`. Each writes through its socket, and also sees the other
//! clients' writes.

use super::site::TortureHosts;
use crate::harness::{KeySocket, KeyUrl};
use crate::hosts::LOCAL_PROXY;
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_tungstenite::tungstenite::Message;

/// Longest pause between two writes of a client, in milliseconds.
const PAUSE_MS_MAX: u64 = 600;
/// A client connects again after this long without a 101 or a message. It is long enough for one that waits
/// while its key moves.
const SILENCE_MAX: Duration = Duration::from_secs(12);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// One client of one key, at one proxy.
pub(super) struct SocketClient<'a> {
    pub(super) site: &'a TortureHosts,
    pub(super) url: &'a KeyUrl,
    pub(super) proxy: usize,
    /// Counts the messages that it gets.
    pub(super) messages: &'a AtomicUsize,
    pub(super) stop: &'a AtomicBool,
}

impl TortureHosts {
    /// Notes the writes that a response or a message of a key under `save: always` shows. Every later backend
    /// must have them.
    pub(super) fn observe(&self, key: &str, shown: &Value) {
        let token = shown["SESSION_BACKEND_FENCING_TOKEN"].as_str().and_then(|token| token.parse().ok());
        let writes = shown["writes"].as_u64().expect("the number of a backend's writes");
        if writes > 0 {
            self.durability.observe(key, token.expect("a fencing token"), writes);
        }
    }
}

impl SocketClient<'_> {
    /// Returns when the run stops.
    pub(super) async fn run(self) {
        let client = self.site.clients[self.proxy].client();
        while !self.stop.load(Ordering::Relaxed) {
            if let Ok(Ok(socket)) = timeout(SILENCE_MAX, client.open_socket(self.url, LOCAL_PROXY)).await {
                // Any fault may end a socket.
                let _ = self.converse(socket).await;
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }

    async fn converse(&self, mut socket: KeySocket) -> Result<(), Box<dyn Error>> {
        let mut heard_at = Instant::now();
        while !self.stop.load(Ordering::Relaxed) && heard_at.elapsed() < SILENCE_MAX {
            socket.send(Message::text("POST /ledger")).await?;
            let next_at = Instant::now() + Duration::from_millis(rand::random_range(0..PAUSE_MS_MAX));
            while let Ok(message) = timeout_at(next_at, socket.next()).await {
                let Some(Ok(Message::Text(text))) = message else { return Ok(()) };
                self.site.observe(&self.url.key, &serde_json::from_str::<Value>(text.as_str())?);
                self.messages.fetch_add(1, Ordering::Relaxed);
                heard_at = Instant::now();
            }
        }
        Ok(())
    }
}
