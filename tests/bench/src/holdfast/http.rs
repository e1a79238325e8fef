//! A small HTTP/1.1 client with one connection. It uses little CPU, because it shares the cores with the servers.

use crate::problem::{During, Result, problem};
use bytes::{Buf, BytesMut};
use holdfast_api::http::{CLAIM_HEADER, WAITED_HEADER};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Largest number of headers of an answer.
const HEADERS_MAX: usize = 32;

/// The header lines with which the clients acquire a lock.
pub fn lock_headers() -> String {
    format!("{CLAIM_HEADER}: {}\r\n{WAITED_HEADER}: 0\r\n", request_id())
}

fn request_id() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    // Unique, and scattered like the clients' random ids.
    let scattered = NEXT.fetch_add(1, Ordering::Relaxed).reverse_bits();
    format!("{scattered:016x}{scattered:016x}")
}

/// A connection to one controller.
pub struct HttpClient {
    stream: TcpStream,
    /// The header lines of every request.
    common_headers: String,
    request: Vec<u8>,
    read: BytesMut,
    /// Bytes of the last answer, which the next request removes.
    answered: usize,
}

/// Status of an answer and place of its body.
struct Head {
    status: u16,
    body_at: usize,
    body_bytes: usize,
}

/// Returns `None` while the head is incomplete.
fn parse_head(data: &[u8]) -> Result<Option<Head>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let body_at = match response.parse(data).during("an answer is not HTTP")? {
        httparse::Status::Complete(body_at) => body_at,
        httparse::Status::Partial => return Ok(None),
    };
    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let body_bytes = length
        .and_then(|header| std::str::from_utf8(header.value).ok()?.trim().parse().ok())
        .during("an answer without a length")?;
    Ok(Some(Head { status: response.code.unwrap_or_default(), body_at, body_bytes }))
}

impl HttpClient {
    /// Connects.
    pub async fn open(addr: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(addr).await.during(addr)?;
        stream.set_nodelay(true).during("TCP_NODELAY")?;
        Ok(Self {
            stream,
            common_headers: format!("host: {addr}\r\n"),
            request: Vec::new(),
            read: BytesMut::with_capacity(4096),
            answered: 0,
        })
    }

    /// Adds a header to all its requests.
    pub fn add_header(&mut self, name: &str, value: &str) {
        self.common_headers += &format!("{name}: {value}\r\n");
    }

    /// Posts JSON and returns status and body of the answer.
    pub async fn post(&mut self, path: &str, body: &str) -> Result<(u16, &[u8])> {
        self.post_with(path, "", body).await
    }

    /// As [`Self::post`], with further header lines.
    pub async fn post_with(&mut self, path: &str, headers: &str, body: &str) -> Result<(u16, &[u8])> {
        self.send_with("POST", path, headers, body).await?;
        self.receive().await
    }

    /// Sends a request.
    pub async fn send(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        self.send_with(method, path, "", body).await
    }

    async fn send_with(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Result<()> {
        self.read.advance(self.answered);
        self.answered = 0;
        self.request.clear();
        let common = &self.common_headers;
        let length = body.len();
        std::io::Write::write_fmt(
            &mut self.request,
            format_args!(
                "{method} {path} HTTP/1.1\r\n{common}{headers}content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
            ),
        )
        .during("a request")?;
        self.stream.write_all(&self.request).await.during("sending a request")
    }

    /// Returns status and body of the answer to the request that was sent.
    pub async fn receive(&mut self) -> Result<(u16, &[u8])> {
        let head = loop {
            if let Some(head) = parse_head(&self.read)?
                && self.read.len() >= head.body_at + head.body_bytes
            {
                break head;
            }
            if self.stream.read_buf(&mut self.read).await.during("reading an answer")? == 0 {
                return problem("the controller closed the connection");
            }
        };
        self.answered = head.body_at + head.body_bytes;
        Ok((head.status, &self.read[head.body_at..self.answered]))
    }
}

/// Returns the body of a successful response.
pub async fn post<'a>(http: &'a mut HttpClient, path: &str, headers: &str, body: &str) -> Result<&'a [u8]> {
    match http.post_with(path, headers, body).await? {
        (200, response) => Ok(response),
        (status, response) => problem(format!("{path}: {status}: {}", String::from_utf8_lossy(response))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_read_when_it_is_whole() {
        let text = b"HTTP/1.1 409 Conflict\r\nContent-Length: 2\r\n\r\n{}";
        assert!(parse_head(&text[..30]).unwrap().is_none());
        let head = parse_head(text).unwrap().unwrap();
        assert_eq!((head.status, &text[head.body_at..], head.body_bytes), (409, &b"{}"[..], 2));
        assert!(parse_head(b"HTTP/1.1 200 OK\r\n\r\n").is_err(), "no length");
        assert!(parse_head(b"SSH-2.0\r\n\r\n").is_err());
    }

    #[tokio::test]
    async fn answers_in_pieces_and_one_after_the_other() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for answer in [
                "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc",
                "HTTP/1.1 503 X\r\ncontent-length: 0\r\n\r\n",
            ] {
                let mut seen = Vec::new();
                while !seen.ends_with(b"{}") {
                    stream.read_buf(&mut seen).await.unwrap();
                }
                for piece in answer.as_bytes().chunks(7) {
                    stream.write_all(piece).await.unwrap();
                    stream.flush().await.unwrap();
                }
            }
        });
        let mut client = HttpClient::open(addr).await.unwrap();
        assert_eq!(client.post("/a", "{}").await.unwrap(), (200, &b"abc"[..]));
        assert_eq!(client.post("/b", "{}").await.unwrap(), (503, &b""[..]));
        assert!(client.post("/c", "{}").await.is_err(), "it has closed");
    }
}
