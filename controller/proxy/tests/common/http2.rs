//! An HTTP/2 client that writes the frames it likes, and never opens its flow-control windows.

use super::{WAIT_MAX, connect};
use holdfast_proxy::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A GET, or with a length the head of a POST. Each text must be shorter than 127 bytes.
pub fn request(stream: u32, host: &str, path: &str, length: Option<usize>) -> Vec<u8> {
    // The numbers are indexes into HPACK's static table.
    let field = |name: &[u8], text: &str| [name, &[text.len() as u8], text.as_bytes()].concat();
    let (method, flags, length) = match length {
        Some(length) => (0x83, END_HEADERS, field(&[15, 13], &length.to_string())),
        None => (0x82, END_HEADERS | END_STREAM, Vec::new()),
    };
    frame(
        HEADERS,
        flags,
        stream,
        &[vec![method, 0x86], field(&[4], path), field(&[1], host), length].concat(),
    )
}

pub struct Client(TcpStream);

impl Client {
    /// Returns when the proxy's settings are in force.
    pub async fn connect(proxy: &Server) -> Self {
        let mut client = Self(connect(proxy.address()).await);
        client
            .send(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat())
            .await;
        client.expect(SETTINGS, 0).await;
        client.send(&frame(SETTINGS, 1, 0, &[])).await;
        client
    }

    pub async fn send(&mut self, frames: &[u8]) {
        self.0.write_all(frames).await.unwrap();
    }

    /// Returns when the proxy has read all that was sent.
    pub async fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[0; 8])).await;
        self.expect(PING, 0).await;
    }

    /// The kind, the stream and the payload of the next frame.
    async fn receive(&mut self) -> (u8, u32, String) {
        let mut head = [0; 9];
        tokio::time::timeout(WAIT_MAX, self.0.read_exact(&mut head)).await.expect("a frame").unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        self.0.read_exact(&mut payload).await.unwrap();
        let stream = u32::from_be_bytes(head[5..].try_into().unwrap());
        (head[3], stream, String::from_utf8_lossy(&payload).into_owned())
    }

    /// The kind of the next frame on this stream.
    pub async fn next_kind(&mut self, stream: u32) -> u8 {
        loop {
            let (kind, on, _) = self.receive().await;
            if on == stream {
                return kind;
            }
        }
    }

    /// Skips frames up to one of this kind on this stream, and returns its payload.
    pub async fn expect(&mut self, kind: u8, stream: u32) -> String {
        loop {
            let (found, on, payload) = self.receive().await;
            if found == kind && on == stream {
                return payload;
            }
            assert_ne!(found, GOAWAY, "{payload:?}");
        }
    }
}
