//! What the tests share.

mod backend;
mod controller;
pub mod http2;
pub mod key;

pub use backend::{Backend, answering, echo, read_head};
pub use controller::Controller;

use holdfast_api::proxy::RouteInfo;
use holdfast_proxy::{Config, Limits, Server};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Longest wait for anything that must happen.
pub const WAIT_MAX: Duration = Duration::from_secs(10);
/// The cluster of all tests, whose name is the host of their requests.
pub const CLUSTER: &str = "c.example:81";

pub fn limits() -> Limits {
    Limits { stop: Duration::from_millis(300), ..Limits::new(4_096) }
}

/// A proxy on a free port, with further flags.
pub async fn start_with(controllers: &[&Controller], limits: Limits, flags: &[&str]) -> Server {
    let urls: Vec<&str> = controllers.iter().map(|controller| controller.url.as_str()).collect();
    let own = ["holdfast-proxy", "--cluster", CLUSTER, "--listen", "127.0.0.1:0", "--controller"];
    let urls = urls.join(",");
    let args = own.into_iter().chain([urls.as_str()]).chain(flags.iter().copied());
    let config = Config::read(args, |_| None).expect("good flags");
    Server::start(config, limits, None).await.expect("a proxy")
}

pub async fn start(controller: &Controller) -> Server {
    start_with(&[controller], limits(), &[]).await
}

/// A proxy whose token `t` leads to the backend.
pub async fn start_for(backend: &Backend, limits: Limits) -> (Controller, Server) {
    let controller = Controller::start().await;
    controller.set_route("t", route(backend.address));
    let proxy = start_with(&[&controller], limits, &[]).await;
    (controller, proxy)
}

/// Where a token leads: the backend `ba-1` at this address.
pub fn route(address: SocketAddr) -> Option<RouteInfo> {
    Some(RouteInfo {
        backend_id: "ba-1".into(),
        address,
        secret_token: "secret".into(),
        cluster: CLUSTER.into(),
        user: Some("ada".into()),
        user_data: Some(serde_json::json!({"role": "editor"})),
        subdomain: None,
        ttl_ms: None,
        exact_host: false,
        save_token: None,
        saves_always: false,
        proxy_secret: None,
        allowed_origins: Vec::new(),
        key_id: None,
        holder: None,
    })
}

/// What came back.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    /// With all names in lower case.
    pub head: String,
    pub body: String,
}

impl Answer {
    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
        let lower = |line: &str| match line.split_once(':') {
            Some((name, value)) => format!("{}:{value}", name.to_ascii_lowercase()),
            None => line.to_owned(),
        };
        let head = head.lines().map(lower).collect::<Vec<_>>().join("\n");
        Self { status, head, body: body.to_owned() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

pub async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

/// Sends these bytes and reads until the connection ends.
pub async fn exchange(address: SocketAddr, request: impl AsRef<[u8]>) -> Answer {
    let mut stream = connect(address).await;
    // The proxy may answer and close before it has read everything.
    let _ = stream.write_all(request.as_ref()).await;
    read_answer(&mut stream).await
}

/// Reads until the connection ends.
pub async fn read_answer(stream: &mut (impl AsyncRead + Unpin)) -> Answer {
    let mut bytes = Vec::new();
    // A reset after the answer is an end, too.
    let _ = tokio::time::timeout(WAIT_MAX, stream.read_to_end(&mut bytes)).await.expect("an end");
    Answer::parse(&String::from_utf8_lossy(&bytes))
}

/// Reads the next bytes; nothing at the end.
pub async fn read_some(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = vec![0; 64 * 1024];
    let count =
        tokio::time::timeout(WAIT_MAX, stream.read(&mut bytes)).await.expect("some bytes").unwrap_or(0);
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

/// GET of a path, with further header lines.
pub async fn get(address: SocketAddr, path: &str, headers: &str) -> Answer {
    exchange(address, get_text(path, headers)).await
}

pub fn get_text(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: {CLUSTER}\r\nconnection: close\r\n{headers}\r\n")
}

/// Repeats until it is true.
pub async fn until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let end = tokio::time::Instant::now() + WAIT_MAX;
    while !is_true().await {
        assert!(tokio::time::Instant::now() < end, "{what}: not within {WAIT_MAX:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
