//! Clients and backends that are slow, dead, or close their connection early.

use crate::common::*;
use holdfast_proxy::Limits;
use holdfast_test_support::skip;
use socket2::{SockFilter, SockRef};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// More than the kernel buffers.
const LARGE_BYTES: usize = 32 << 20;
const SILENCE: Duration = Duration::from_millis(600);
const STREAMING: &[u8] = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";

/// A proxy, and the test plays its backend.
struct Rig {
    proxy: holdfast_proxy::Server,
    accepted: mpsc::UnboundedReceiver<TcpStream>,
    _others: (Controller, Backend),
}

impl Rig {
    async fn start(limits: Limits) -> Self {
        let (sender, accepted) = mpsc::unbounded_channel();
        let backend = Backend::start(move |stream| {
            sender.send(stream).unwrap();
            async {}
        })
        .await;
        let (controller, proxy) = start_for(&backend, limits).await;
        Self { proxy, accepted, _others: (controller, backend) }
    }

    /// Sends the head of a request. Returns the client's connection, and the backend's, which has read that head.
    async fn request(&mut self, headers: &str) -> (TcpStream, TcpStream) {
        let mut client = connect(self.proxy.address()).await;
        client.write_all(get_text("/t/", headers).as_bytes()).await.unwrap();
        let mut backend = timeout(WAIT_MAX, self.accepted.recv()).await.unwrap().unwrap();
        read_head(&mut backend).await.unwrap();
        (client, backend)
    }
}

/// Discards all that arrives from now on, as a machine does that has lost power. Some kernels allow that
/// only to root, in which case the test is skipped.
fn play_dead(stream: &TcpStream) -> bool {
    const RETURN: u16 = 0x06;
    let attached = SockRef::from(stream).attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)]);
    attached.map_err(|error| skip(format!("a socket cannot be given a filter: {error}"))).is_ok()
}

/// Sends a large body to a reader that begins late.
async fn send_to_busy(from: &mut TcpStream, to: &mut TcpStream) {
    let (sent, mut received) = (vec![7; LARGE_BYTES], vec![0; LARGE_BYTES]);
    let read_late = async {
        sleep(4 * SILENCE).await;
        to.read_exact(&mut received).await
    };
    tokio::try_join!(from.write_all(&sent), read_late).unwrap();
}

#[tokio::test]
async fn a_peer_that_reads_nothing_for_a_while_is_not_dead() {
    // An upload's client must not be silent either, so this takes a download, and an upgraded connection for the other way.
    let mut rig = Rig::start(Limits { client_silence: SILENCE, ..limits() }).await;
    let (mut client, mut backend) = rig.request("").await;
    backend
        .write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {LARGE_BYTES}\r\n\r\n").as_bytes())
        .await
        .unwrap();
    read_head(&mut client).await.unwrap();
    let (mut sender, mut busy) = rig.request("connection: upgrade\r\nupgrade: x\r\n").await;
    busy.write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n").await.unwrap();
    read_head(&mut sender).await.unwrap();
    tokio::join!(send_to_busy(&mut backend, &mut client), send_to_busy(&mut sender, &mut busy));
}

#[tokio::test]
async fn a_dead_client_frees_its_request() {
    let mut rig = Rig::start(Limits { client_silence: SILENCE, ..limits() }).await;
    let (client, mut backend) = rig.request("").await;
    if !play_dead(&client) {
        return;
    }
    backend.write_all(STREAMING).await.unwrap();
    assert_eq!(read_some(&mut backend).await, "");
}

#[tokio::test]
async fn a_dead_backend_fails_its_request() {
    let mut rig = Rig::start(Limits { client_silence: 3 * SILENCE, ..limits() }).await;
    let (mut client, backend) = rig.request("content-length: 1\r\n").await;
    if !play_dead(&backend) {
        return;
    }
    client.write_all(b"x").await.unwrap();
    assert_eq!(read_answer(&mut client).await.status, 502);
}

/// The client sends all of its body before it reads, as browsers and most libraries do.
#[tokio::test]
async fn a_refusal_in_the_middle_of_an_upload_reaches_the_client() {
    let mut rig = Rig::start(limits()).await;
    let body = vec![0; LARGE_BYTES / 2];
    for _ in 0..10 {
        let (mut client, mut backend) = rig.request(&format!("content-length: {}\r\n", body.len())).await;
        let refuse = async move {
            backend.read_exact(&mut vec![0; 100_000]).await?;
            backend.write_all(b"HTTP/1.1 413 Too Large\r\ncontent-length: 2\r\n\r\nno").await
        };
        tokio::try_join!(client.write_all(&body), refuse).unwrap();
        let answer = read_answer(&mut client).await;
        assert_eq!((answer.status, answer.body.as_str()), (413, "no"));
    }
}

#[tokio::test]
async fn a_client_that_closes_its_sending_side_gets_the_response() {
    let mut rig = Rig::start(limits()).await;
    let (mut client, mut backend) = rig.request("").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_some(&mut client).await, "H");
    backend.write_all(STREAMING).await.unwrap();
    // Longer than a response may be quiet for a client that may have left.
    sleep(Duration::from_millis(2_500)).await;
    backend.write_all(b"0\r\n\r\n").await.unwrap();
    let rest = read_answer(&mut client).await;
    assert!(rest.head.starts_with("TTP/1.1 200 OK\n") && rest.body == "1\r\na\r\n0\r\n\r\n", "{rest:?}");
}

#[tokio::test]
async fn a_client_that_leaves_frees_its_request() {
    let mut rig = Rig::start(limits()).await;
    for has_begun in [false, true] {
        let (mut client, mut backend) = rig.request("").await;
        if has_begun {
            backend.write_all(STREAMING).await.unwrap();
            // With unread data, closing would send a reset instead of a FIN.
            read_head(&mut client).await.unwrap();
            client.read_exact(&mut [0; 6]).await.unwrap();
        }
        drop(client);
        assert_eq!(read_some(&mut backend).await, "", "has begun: {has_begun}");
    }
}

/// The proxy shares this thread, and so accepts nothing meanwhile.
#[tokio::test]
async fn a_burst_of_connections_waits_to_be_accepted() {
    let controller = Controller::start().await;
    let proxy = start(&controller).await;
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    for _ in 0..usize::min(2_000, allowed) {
        std::net::TcpStream::connect_timeout(&proxy.address(), WAIT_MAX).unwrap();
    }
}
